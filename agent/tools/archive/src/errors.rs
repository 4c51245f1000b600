//! Why an archive cannot be read.

#[derive(Debug, thiserror::Error)]
pub enum BadArchive {
    #[error(
        "this is not an exported snapshot: the file must be the unchanged output of `fpagent snapshot export`"
    )]
    Foreign,
    #[error("the archive has format version {0}: upgrade Forky Pig to read it")]
    Version(u32),
    #[error("the archive is cut short")]
    Truncated,
    #[error("the archive is damaged: {0}")]
    Damaged(&'static str),
    #[error("the archive's manifest is invalid: {0:.300}")]
    Manifest(String),
}

impl From<BadArchive> for std::io::Error {
    fn from(problem: BadArchive) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, problem)
    }
}
