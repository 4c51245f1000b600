//! File transfers between nodes: the files of images and snapshots. These files never change, so they can be fetched
//! from any node that has them, from several at once, and continued from another node after a failure.
//!
//! Holes and zeros are skipped, and data is compressed. A file is written to a partial file, and gets its final name
//! when it is complete. Forks can use files before that (`helpers::lazy_files`). The node is recorded as a holder of
//! the snapshot once all files are synced to disk. Until then, the files are protected for the task that asked for
//! them.

mod ahead;
mod blob;
mod bucket_reads;
mod early;
mod ensure;
mod errors;
mod failover;
mod file;
mod first;
mod lanes;
mod moving;
mod obtain;
mod pace;
mod pack;
mod part;
mod queue;
mod quiet;
mod receive;
mod registry;
mod relay;
mod segment;
mod send;
mod source;
mod stored;
mod upload;
mod wanted;
mod window;

pub use self::{
    errors::FetchFailure,
    file::FileName,
    moving::{MovedFiles, ReceivedFiles},
    obtain::Until,
    send::{Parts, describe, read},
    stored::{Depth, StoredError, check_upload},
    upload::{UploadStatus, Uploads},
    wanted::{Progress, Start, Usable},
};

use std::{io, sync::Arc};

use domain::SnapshotId;
use tokio_util::sync::DropGuard;

use self::registry::Download;
use super::{Storage, errors::StorageError, files::FileSet};

pub use self::registry::Transfers;

/// A task's share of the [pin](crate::pins) of a snapshot that is being fetched. See [`Storage::obtain`].
#[derive(Debug)]
pub struct SnapshotPin {
    storage: Arc<Storage>,
    id: SnapshotId,
    progress: Arc<Progress>,
    /// Stops the download when this is dropped.
    download: Option<DropGuard>,
    /// Set for an operation that starts guests before the files are complete.
    hold: Option<quiet::Hold>,
}

impl SnapshotPin {
    /// Lets the download continue after this is dropped, because VMs use the files now.
    pub fn keep_downloading(mut self) {
        if let Some(download) = self.download.take() {
            download.disarm();
        }
    }

    /// Pins `files`. What this node has of them no longer changes when this returns.
    async fn new(storage: &Arc<Storage>, id: SnapshotId, files: &FileSet) -> Self {
        let share = Self::announce(storage, id, files);
        let pin = storage.transfers.snapshots()[&id].pin.clone();
        pin.until_unchanged().await;
        share
    }

    /// Like [`Self::new`], for a task that does not look at the files before it takes another share.
    fn announce(storage: &Arc<Storage>, id: SnapshotId, files: &FileSet) -> Self {
        let mut snapshots = storage.transfers.snapshots();
        let download = snapshots.entry(id).or_insert_with(|| Download {
            pin: storage.pins.pin_for(id),
            progress: Arc::default(),
            wanted_by: 0,
        });
        download.pin.announce(files);
        download.wanted_by += 1;
        let progress = Arc::clone(&download.progress);
        drop(snapshots);
        Self {
            storage: Arc::clone(storage),
            id,
            progress,
            download: None,
            hold: None,
        }
    }
}

impl Drop for SnapshotPin {
    fn drop(&mut self) {
        let mut snapshots = self.storage.transfers.snapshots();
        if let Some(download) = snapshots.get_mut(&self.id) {
            download.wanted_by -= 1;
            if download.wanted_by == 0 {
                snapshots.remove(&self.id);
                drop(snapshots);
                self.storage.left_over.notify_one();
                self.storage.wake.notify_one();
            }
        }
    }
}

/// Describes a failed action on a local file.
fn file_error(what: &'static str) -> impl FnOnce(io::Error) -> StorageError {
    move |source| StorageError::File { what, source }
}
