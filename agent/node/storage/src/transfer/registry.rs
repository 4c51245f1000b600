//! The transfers that are under way.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use common::foreground::Shift;
use domain::SnapshotId;
use helpers::lazy_files::Arriving;
use os::sizing::Sizing;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::{
    file::FileName, pace::Pace, quiet::Quiet, relay::Relays, store_reads::BucketReads,
    upload::Uploads, wanted::Progress,
};
use crate::{files::FileSet, pins::FilePin};

/// File transfers of this node.
#[derive(Debug)]
pub struct Transfers {
    /// Limits the concurrent reads for other nodes.
    pub(super) sending: Arc<Semaphore>,
    /// Limits the rate of sent data.
    pub(super) pace: Pace,
    /// Tracks whether guests on this node wait for pages.
    pub(super) quiet: Quiet,
    pub(super) store_reads: BucketReads,
    pub(super) relays: Relays,
    /// One lock for each file that is being fetched, so that only one task fetches it.
    files: Mutex<BTreeMap<FileName, Arc<tokio::sync::Mutex<()>>>>,
    /// Files that are in use while they are being downloaded.
    pub arriving: Arriving,
    /// Uploads to the bucket.
    pub uploads: Uploads,
    /// Snapshots whose files are being fetched, or have arrived but were not reported yet.
    snapshots: Mutex<BTreeMap<SnapshotId, Download>>,
}

/// A snapshot that is being fetched.
#[derive(Debug)]
pub(super) struct Download {
    pub(super) pin: FilePin,
    pub(super) progress: Arc<Progress>,
    /// Number of tasks that want the snapshot.
    pub(super) wanted_by: usize,
}

impl Transfers {
    /// `rate` limits the sent data, in bytes a second.
    pub fn new(rate: Option<u64>, arriving: Arriving) -> Self {
        Self {
            sending: Arc::new(Semaphore::new(Sizing::here().reads)),
            pace: Pace::new(rate),
            quiet: Quiet::default(),
            store_reads: BucketReads::default(),
            relays: Relays::default(),
            files: Mutex::default(),
            arriving,
            uploads: Uploads::default(),
            snapshots: Mutex::default(),
        }
    }

    /// Waits until the rate limit allows `bytes` more for another node.
    pub async fn pace(&self, bytes: usize) {
        self.pace.wait(bytes, false, &mut Shift::begin()).await;
    }

    pub(super) fn snapshots(&self) -> MutexGuard<'_, BTreeMap<SnapshotId, Download>> {
        self.snapshots.lock()
    }

    /// Files of snapshots that are being fetched, or have arrived but were not reported yet.
    pub(super) fn wanted(&self) -> FileSet {
        let mut files = FileSet::default();
        for coming in self.snapshots().values() {
            files.add(&coming.pin.files());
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
    pub(super) fn turn(&self, file: FileName) -> Arc<tokio::sync::Mutex<()>> {
        let mut files = self.files.lock();
        // Remove locks that no task holds or waits for.
        files.retain(|_, turn| Arc::strong_count(turn) > 1);
        Arc::clone(files.entry(file).or_default())
    }
}
