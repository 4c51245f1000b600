//! Describes a download of files: what to fetch, who may read it, and the progress.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicU64},
};

use domain::{NodeId, SnapshotId};
use tokio::{sync::watch, time::Instant};

use super::file::{Expected, FileName};

/// A file to be fetched.
#[derive(Debug)]
pub struct Wanted {
    pub file: FileName,
    /// How the complete file is verified.
    pub expected: Expected,
    /// Who may read the file.
    pub readers: Readers,
    pub sources: Sources,
    /// True if all other transfers must wait for this file.
    pub urgent: bool,
    pub start: Start,
    /// Set if the file may be used before it is complete. The file is added here as soon as it can be used.
    pub early: Option<Arc<Usable>>,
}

/// When the parts of a file that is not in use are fetched.
#[derive(Debug, Clone, Copy)]
pub enum Start {
    Now,
    /// While no guest waits for pages. The limit of the delay counts from `since`, so that several files can share it.
    AfterGuests {
        since: Instant,
    },
}

/// The nodes from which a file is fetched. Holders are looked up again for each attempt.
#[derive(Debug, Clone, Copy)]
pub enum Sources {
    HoldersOfSnapshot(SnapshotId),
    /// The holders of all images that have the file with this hash.
    HoldersOfBlob([u8; 32]),
    Node(NodeId),
}

/// The set of files that can be used, complete or not.
#[derive(Debug, Default)]
pub struct Usable(watch::Sender<BTreeSet<FileName>>);

impl Usable {
    /// Adds a file.
    pub fn add(&self, file: FileName) {
        self.0.send_if_modified(|files| files.insert(file));
    }

    /// Waits until `count` files can be used.
    pub async fn until(&self, count: usize) {
        // The channel cannot close: `self` owns the sender.
        let mut files = self.0.subscribe();
        let _there = files.wait_for(|files| files.len() >= count).await;
    }
}

/// Who may read a file, in addition to the agent.
#[derive(Debug, Clone, Copy)]
pub enum Readers {
    /// QEMU processes of a lineage, by its group id. `None` if the agent does not change users, and for the base of a
    /// starter, which processes get only as a descriptor.
    Lineage(Option<u32>),
    /// All QEMU processes.
    All,
}

/// The progress of a download.
#[derive(Debug, Default)]
pub struct Progress {
    /// Bytes received, in compressed form.
    pub moved: AtomicU64,
    /// Bytes of the files that are complete here, including holes.
    pub done: AtomicU64,
    /// Total bytes of the files.
    pub total: AtomicU64,
}
