//! Ensures that a file is on this node: fetches the file if it is missing or incomplete.

use std::{
    convert::Infallible,
    future::pending,
    io,
    os::unix::fs::{MetadataExt as _, chown},
    path::Path,
    sync::Arc,
    time::Duration,
};

use domain::{Blob, Image, NodeId};
use os::write_back::sync_folder;
use tokio::time::{Instant, sleep};

use super::{
    file::{Expected, FileName},
    file_error,
    receive::fetch,
    wanted::{Progress, Readers, Usable, Wanted},
};
use crate::storage::{Storage, errors::StorageError, names::base_name};

/// How long to wait for the verification of local files after a reboot of the host.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between two checks whether a file that another task fetches can be used.
const SHOWN_PAUSE: Duration = Duration::from_millis(10);
/// Interval between two checks whether a local file has been verified.
const DOUBT_PAUSE: Duration = Duration::from_millis(100);

impl Storage {
    /// Fetches a file if it is missing or incomplete.
    pub(super) async fn ensure_file(
        self: &Arc<Self>,
        wanted: &Wanted,
        sources: impl Fn() -> Vec<NodeId>,
        progress: &Progress,
    ) -> Result<(), StorageError> {
        let path = wanted.file.path(&self.layout);
        let turn = self.transfers.turn(wanted.file);
        let _turn = tokio::select! {
            turn = turn.lock() => turn,
            // While another task fetches the file, it may already be usable.
            never = shown_meanwhile(wanted, &path) => match never {},
        };
        let relative = wanted.file.relative();
        let deadline = Instant::now() + DOUBT_TIMEOUT;
        let base = match wanted.file {
            FileName::Base(id) => Some(base_name(id)),
            _ => None,
        };
        let is_in_memory = || {
            base.as_ref()
                .is_some_and(|base| self.host.engine.bases.is_in_memory(base))
        };
        // Any other link means that the file is incomplete.
        while is_in_memory() || path.exists() && !path.is_symlink() {
            match self.store.check_file(&relative) {
                Ok(()) => {
                    return give_to(&wanted.readers, &path)
                        .map_err(file_error("give a file to its lineage"));
                }
                // The snapshot of an unverified file is soon either verified or deleted.
                Err(problem) if Instant::now() > deadline => return Err(problem.into()),
                Err(_) => sleep(DOUBT_PAUSE).await,
            }
        }
        if let Some(base) = base {
            self.known_sums.forget(&base);
        }
        self.store
            .forget(&relative)
            .map_err(file_error("save the list of unverified files"))?;
        Ok(fetch(self, wanted, sources, progress).await?)
    }

    /// Fetches an image's file if it is missing, and syncs it to disk.
    pub async fn ensure_blob(
        self: &Arc<Self>,
        image: &Image,
        blob: &Blob,
        early: Option<Arc<Usable>>,
    ) -> Result<(), StorageError> {
        let wanted = Wanted {
            file: FileName::Image(blob.sha256),
            expected: Expected::Name,
            readers: Readers::All,
            similar: None,
            urgent: false,
            early,
        };
        let sources = || {
            let state = self.cluster.state();
            let nodes = state.images.get(&image.id).map(|image| image.nodes.clone());
            let mut nodes: Vec<NodeId> = nodes.unwrap_or_default().into_iter().collect();
            self.best_first(&mut nodes);
            nodes
        };
        let ensured = async {
            self.ensure_file(&wanted, sources, &Progress::default())
                .await?;
            let synced = sync_folder(&self.layout.images());
            synced.map_err(file_error("sync the images to disk"))
        };
        ensured
            .await
            .map_err(|error: StorageError| StorageError::Image {
                name: image.name.clone(),
                source: Box::new(error),
            })
    }

    /// Removes this node, and sorts online nodes first.
    pub(super) fn best_first(&self, nodes: &mut Vec<NodeId>) {
        let online = self.cluster.heartbeats.online().unwrap_or_default();
        nodes.retain(|node| *node != self.cluster.here());
        nodes.sort_by_key(|node| !online.contains(node));
    }
}

/// A file that is left from an earlier stay of its lineage on this node has the group that the lineage had then.
fn give_to(readers: &Readers, path: &Path) -> io::Result<()> {
    match readers {
        Readers::Lineage(Some(group)) if path.metadata()?.gid() != *group => {
            chown(path, None, Some(*group))
        }
        _ => Ok(()),
    }
}

/// Reports a file as usable once the page server shows it, while another task fetches it. Never returns.
async fn shown_meanwhile(wanted: &Wanted, path: &Path) -> Infallible {
    if let Some(usable) = &wanted.early {
        while !(path.is_symlink() && path.exists()) {
            sleep(SHOWN_PAUSE).await;
        }
        usable.add(wanted.file);
    }
    pending().await
}
