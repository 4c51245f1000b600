//! File transfers between nodes: the files of images and snapshots. These files never change, so they can be fetched
//! from any node that has them, from several at once, and continued from another node after a failure.
//!
//! A snapshot passes these states on a node that lacks it:
//!
//! ```text
//! pinned --> arriving --------> complete ------> synced -----> held
//!            NAME.part,         checksum is      on disk       the state names this node
//!            usable by forks    right; renamed                 as a holder
//! ```
//!
//! 1. The pin comes before the first look at the disk. The garbage collector could otherwise delete a file that this task has
//!    just found. Until the node is a holder, only the pin, a running operation or a VM's record protects them.
//! 2. A guest starts once the stream is here. It reads the rest through `helpers::lazy_files`, and a page for which it waits
//!    overtakes the download (`first`). If the complete file then has the wrong checksum, such guests are killed (`early`).
//! 3. A regular file under its final name is complete, also after a crash of the agent. While forks use an arriving file,
//!    that name is a link to the page server.
//! 4. The node reports itself as a holder only after the sync. Other nodes evict their copies, and leave the cluster, on
//!    the strength of that report. Only the node that has captured a snapshot is listed before its sync.
//!
//! | layer | files |
//! |---|---|
//! | What to fetch | `obtain` (a snapshot), `blob` (a file of an image), `moving` (a VM), all through `ensure` |
//! | One file | `receive` fills a `part` from a `queue` of ranges, in `lanes` |
//! | From where | `source`, `failover`, `relay` (a node that is still receiving), `stored` (the store) |
//! | The sender | `send`, `pack` (leaves out holes and zeros, and compresses), `pace`, `upload` |

mod ahead;
mod blob;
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
mod store_reads;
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
