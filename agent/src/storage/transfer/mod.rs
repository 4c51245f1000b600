//! File transfers between nodes: the files of images and snapshots. These files never change, so they can be fetched
//! from any node that has them, from several at once, and continued from another node after a failure.
//!
//! Holes and zeros are skipped, and data is compressed. For a memory base that is similar to a local one, only the
//! pages that differ are sent. A file is written to a partial file, and gets its final name when it is complete. Forks
//! can use files before that (`helpers::lazy_files`). The node is recorded as a holder of the snapshot once all files
//! are synced to disk. Until then, the files are protected for the task that asked for them.

mod difference;
mod early;
mod ensure;
mod errors;
mod file;
mod lanes;
mod moving;
mod obtain;
mod pace;
mod pack;
mod part;
mod queue;
mod quiet;
mod receive;
mod reuse;
mod send;
mod wanted;

pub use self::{
    errors::Unfetched,
    file::FileName,
    moving::{Goods, Stock},
    obtain::Until,
    send::{Parts, describe, read},
    wanted::{Progress, Usable},
};

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use raft::state::SnapshotId;
use tokio::sync::Semaphore;
use tokio_util::sync::DropGuard;

use self::{pace::Pace, quiet::Quiet};
use super::errors::StorageError;
use crate::{
    helpers::lazy_files::Arriving,
    storage::{Storage, files::Files},
};

/// Maximum number of parts that are read for other nodes at once.
const SENDING: usize = 8;

/// File transfers of this node.
#[derive(Debug)]
pub struct Transfers {
    /// Limits the concurrent reads for other nodes.
    sending: Arc<Semaphore>,
    /// Limits the rate of sent data.
    pace: Pace,
    /// Tracks whether guests on this node wait for pages.
    quiet: Quiet,
    /// One lock for each file that is being fetched, so that only one task fetches it.
    files: Mutex<BTreeMap<FileName, Arc<tokio::sync::Mutex<()>>>>,
    /// Files that are in use while they are being downloaded.
    pub arriving: Arriving,
    /// Snapshots whose files are being fetched, or have arrived but were not reported yet.
    snapshots: Mutex<BTreeMap<SnapshotId, Coming>>,
}

/// A snapshot that is being fetched.
#[derive(Debug)]
struct Coming {
    files: Files,
    progress: Arc<Progress>,
    /// Number of tasks that want the snapshot.
    wanted_by: usize,
}

impl Transfers {
    /// `rate` limits the sent data, in bytes a second.
    pub fn new(rate: Option<u64>, arriving: Arriving) -> Self {
        Self {
            sending: Arc::new(Semaphore::new(SENDING)),
            pace: Pace::new(rate),
            quiet: Quiet::default(),
            files: Mutex::default(),
            arriving,
            snapshots: Mutex::default(),
        }
    }

    fn snapshots(&self) -> MutexGuard<'_, BTreeMap<SnapshotId, Coming>> {
        self.snapshots
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Files of snapshots that are being fetched, or have arrived but were not reported yet. The state does not refer
    /// to these files on this node yet, so file collection must spare them.
    pub fn wanted(&self) -> Files {
        let mut files = Files::default();
        for coming in self.snapshots().values() {
            files.add(&coming.files);
        }
        files
    }

    /// The progress of each snapshot that is being fetched.
    pub fn progress(&self) -> Vec<(SnapshotId, Arc<Progress>)> {
        let coming = self.snapshots();
        coming
            .iter()
            .map(|(id, coming)| (*id, Arc::clone(&coming.progress)))
            .collect()
    }

    /// Snapshots that are being fetched, or have arrived but were not reported yet.
    pub fn coming(&self) -> BTreeSet<SnapshotId> {
        self.snapshots().keys().copied().collect()
    }

    /// Returns the lock for a file, which its downloader must hold.
    fn turn(&self, file: FileName) -> Arc<tokio::sync::Mutex<()>> {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        // Remove locks that no task holds or waits for.
        files.retain(|_, turn| Arc::strong_count(turn) > 1);
        Arc::clone(files.entry(file).or_default())
    }
}

/// Protects a snapshot's files on this node, although the state does not refer to them here yet. See
/// [`Storage::obtain`].
#[derive(Debug)]
pub struct Kept {
    storage: Arc<Storage>,
    id: SnapshotId,
    progress: Arc<Progress>,
    /// Stops the download when this is dropped.
    coming: Option<DropGuard>,
}

impl Kept {
    /// Lets the download continue after this is dropped, because VMs use the files now.
    pub fn keep_downloading(mut self) {
        if let Some(coming) = self.coming.take() {
            coming.disarm();
        }
    }

    fn begin(storage: &Arc<Storage>, id: SnapshotId, files: &Files) -> Self {
        let mut snapshots = storage.transfers.snapshots();
        let coming = snapshots.entry(id).or_insert_with(|| Coming {
            files: Files::default(),
            progress: Arc::default(),
            wanted_by: 0,
        });
        coming.files.add(files);
        coming.wanted_by += 1;
        let progress = Arc::clone(&coming.progress);
        drop(snapshots);
        Self {
            storage: Arc::clone(storage),
            id,
            progress,
            coming: None,
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        let mut snapshots = self.storage.transfers.snapshots();
        if let Some(coming) = snapshots.get_mut(&self.id) {
            coming.wanted_by -= 1;
            if coming.wanted_by == 0 {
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
