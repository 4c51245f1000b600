//! A partial file, which is stored beside its final path.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    path::PathBuf,
    sync::Arc,
};

use helpers::lazy_files::{Here, Served};
use os::files::remove_if_there;
use tokio::sync::watch;

/// A partial file. Dropping it removes the file, unless it is kept.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) path: PathBuf,
    pub(super) file: Arc<File>,
    pub(super) kept: bool,
    /// What can be [passed on](super::relay) to other nodes.
    pub(super) arrived: watch::Sender<Here>,
    /// Set while the file is in use during its download. The file then survives the agent, and the next agent continues
    /// the download.
    pub(super) served: Option<Served>,
}

impl Part {
    pub(super) fn begin(path: PathBuf, size: u64) -> io::Result<Self> {
        // An earlier partial file may still be read for another node, so it must not be truncated.
        remove_if_there(&path)?;
        let part = Self::open(path, true)?;
        part.file.set_len(size)?;
        part.arrived.send_replace(Here::none(size));
        Ok(part)
    }

    pub(super) fn open(path: PathBuf, anew: bool) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(anew)
            .open(&path)?;
        Ok(Self {
            path,
            file: Arc::new(file),
            kept: false,
            arrived: watch::Sender::default(),
            served: None,
        })
    }

    /// Marks the file as in use during its download.
    pub(super) fn serve(&mut self, served: Served) {
        self.kept = true;
        self.arrived.send_replace(served.here());
        self.served = Some(served);
    }

    /// Reports received bytes to the page server, and to the nodes that wait for them.
    pub(super) async fn came(&self, bytes: Range<u64>) {
        self.arrived.send_modify(|here| here.add(bytes.clone()));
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
