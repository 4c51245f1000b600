//! The guest's file system as the agent sees it.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The root of the guest's file system: `/`, or a temporary folder in tests.
#[derive(Debug, Clone)]
pub struct Root(PathBuf);

impl Default for Root {
    fn default() -> Self {
        Self(PathBuf::from("/"))
    }
}

impl Root {
    /// Returns the path of a file below the root.
    pub fn file(&self, path: &str) -> PathBuf {
        self.0.join(path.trim_start_matches('/'))
    }
}

/// Reads a text file. Returns `None` if it does not exist.
pub(super) fn read_if_exists(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates a temporary folder with an empty `etc`, and uses it as the root of the file system.
#[cfg(test)]
pub fn temporary() -> (tempfile::TempDir, Root) {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("etc")).unwrap();
    let root = Root(folder.path().to_owned());
    (folder, root)
}
