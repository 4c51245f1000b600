//! Downloads files.

use std::{fs::File, io, path::PathBuf, time::Duration};

use crate::{digest::Hashing, scratch::Scratch};

/// Time limit for opening a connection.
pub(crate) const CONNECT_PATIENCE: Duration = Duration::from_secs(15);
/// Time limit for a server that sends nothing.
pub(crate) const READ_PATIENCE: Duration = Duration::from_secs(60);

/// Why a file was not downloaded.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The server or the connection failed.
    #[error(transparent)]
    Request(#[from] reqwest::Error),
    /// The file cannot be stored.
    #[error(transparent)]
    Store(#[from] io::Error),
    /// The file is not the expected one.
    #[error("the file has another checksum: {0}")]
    Checksum(String),
}

/// Selects the cryptography of HTTPS clients.
pub(crate) fn prepare_tls() {
    let _selected_earlier = rustls::crypto::ring::default_provider().install_default();
}

/// Downloads a file, and compares it with `digest`.
pub async fn download(
    url: &str,
    digest: Option<&str>,
    scratch: &Scratch,
) -> Result<PathBuf, DownloadError> {
    prepare_tls();
    let client = reqwest::Client::builder()
        .user_agent("fpagent")
        .connect_timeout(CONNECT_PATIENCE)
        .read_timeout(READ_PATIENCE)
        .build()?;
    let mut answer = client.get(url).send().await?.error_for_status()?;
    let (file, path) = scratch.create()?;
    while let Some(bytes) = answer.chunk().await? {
        scratch.append(&file, &bytes)?;
    }
    if let Some(expected) = digest {
        let mut content = Hashing::new(File::open(&path)?);
        io::copy(&mut content, &mut io::sink())?;
        let found = content.digest();
        if !found.eq_ignore_ascii_case(expected) {
            return Err(DownloadError::Checksum(found));
        }
    }
    Ok(path)
}
