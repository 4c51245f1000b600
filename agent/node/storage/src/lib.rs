//! This node's files of images and snapshots, and their transfer between nodes.

pub mod archive;
pub mod blobs;
pub mod capacity;
mod damaged;
pub mod errors;
pub mod files;
mod hash;
mod hexadecimal;
pub mod images;
pub mod lineages;
pub mod names;
mod pieces;
pub mod pins;
pub mod snapshots;
mod stamp;
mod sums;
pub mod transfer;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use common::{
    cluster::Cluster,
    host::{
        Host,
        admission::{Need, NoRoom},
    },
    tasks::TaskTracker,
};
use domain::{Blob, ImageId, State};
use parking_lot::Mutex;
use qemu::{layout::Layout, names::BaseName};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::{
    capacity::RoomRequests,
    damaged::DamagedFiles,
    lineages::FileUsers,
    pins::{FilePin, Pins},
    snapshots::LocalSnapshots,
    sums::KnownSums,
    transfer::Transfers,
};

/// The files of images and snapshots on this node.
#[derive(Debug)]
pub struct Storage {
    cluster: Arc<Cluster>,
    host: Arc<Host>,
    layout: Layout,
    /// The VMs that use the files.
    users: Arc<dyn FileUsers>,
    /// The condition of the snapshots' files.
    pub snapshots: LocalSnapshots,
    /// File transfers from and to other nodes.
    pub transfers: Transfers,
    known_sums: KnownSums,
    /// A lock for each base that is being copied from shared memory to disk.
    saving_bases: Mutex<BTreeMap<BaseName, Arc<tokio::sync::Mutex<()>>>>,
    /// Images that are being fetched.
    fetching: Mutex<BTreeSet<ImageId>>,
    /// Protects files that the state does not refer to here.
    pub pins: Pins,
    pub damaged: DamagedFiles,
    /// True while unused files are being collected.
    collecting: AtomicBool,
    /// Notified when there may be files that nothing refers to.
    pub left_over: Notify,
    pub room_requests: RoomRequests,
    /// Wakes the reconciler.
    wake: Arc<Notify>,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

impl Storage {
    /// Returns an error if the host lacks memory for the work, or disk space that no checkpoints can yield.
    pub async fn admit(&self, need: Need) -> Result<(), NoRoom> {
        match self.host.admit(need) {
            Err(NoRoom::Disk(_)) => self.room_requests.make_room(need.disk).await,
            verdict => return verdict,
        }
        self.host.admit(need)
    }

    /// Creates the storage. `users` are the VMs that use its files.
    pub fn new(
        cluster: Arc<Cluster>,
        host: Arc<Host>,
        users: Arc<dyn FileUsers>,
        (snapshots, transfers): (LocalSnapshots, Transfers),
        wake: Arc<Notify>,
        (cancel, tasks): (CancellationToken, TaskTracker),
    ) -> Self {
        Self {
            cluster,
            layout: host.engine.layout.clone(),
            host,
            users,
            snapshots,
            transfers,
            known_sums: KnownSums::default(),
            saving_bases: Mutex::default(),
            fetching: Mutex::default(),
            pins: Pins::default(),
            damaged: DamagedFiles::default(),
            collecting: AtomicBool::new(false),
            left_over: Notify::new(),
            room_requests: RoomRequests::new(),
            wake,
            cancel,
            tasks,
        }
    }

    /// Starts a collection of unused files. `false` while another one runs.
    pub fn begin_collection(&self) -> bool {
        !self.collecting.swap(true, Ordering::AcqRel)
    }

    /// Ends the collection, and wakes the reconciler.
    pub fn end_collection(&self) {
        let was_collecting = self.collecting.swap(false, Ordering::AcqRel);
        debug_assert!(was_collecting, "a collection has ended twice");
        self.wake.notify_one();
    }

    /// Protects files of images from collection until the result is dropped.
    pub fn pin_blobs<'a>(&self, blobs: impl IntoIterator<Item = &'a Blob>) -> FilePin {
        let pin = self.pins.pin();
        pin.add_blobs(blobs);
        pin
    }

    /// True if all files of an image are on this node.
    pub fn has_image(&self, state: &State, image: ImageId) -> bool {
        state.images.get(&image).is_some_and(|image| {
            image
                .blobs()
                .all(|blob| blobs::is_here(&self.layout, &blob.sha256))
        })
    }

    /// The images that are being fetched now.
    pub fn fetching(&self) -> BTreeSet<ImageId> {
        self.fetching.lock().clone()
    }
}
