//! A partial file, which is stored beside its final path.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    path::PathBuf,
    sync::Arc,
};

use helpers::lazy_files::Served;

/// A partial file. Dropping it removes the file, unless it is kept.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) path: PathBuf,
    pub(super) file: Arc<File>,
    pub(super) kept: bool,
    /// Set while the file is in use during its download. The file then survives the agent, and the next agent continues
    /// the download.
    pub(super) served: Option<Served>,
}

impl Part {
    pub(super) fn begin(path: PathBuf, size: u64) -> io::Result<Self> {
        let part = Self::open(path, true)?;
        part.file.set_len(size)?;
        Ok(part)
    }

    pub(super) fn open(path: PathBuf, anew: bool) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(anew)
            .truncate(anew)
            .open(&path)?;
        Ok(Self {
            path,
            file: Arc::new(file),
            kept: false,
            served: None,
        })
    }

    /// Marks the file as in use during its download.
    pub(super) fn serve(&mut self, served: Served) {
        self.kept = true;
        self.served = Some(served);
    }

    /// Reports received bytes to the page server.
    pub(super) async fn came(&self, bytes: Range<u64>) {
        if let Some(served) = &self.served {
            served.came(bytes).await;
        }
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if !self.kept
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove a partial file");
        }
    }
}
