//! What the uploads of a node have in common: their slots, their failures, and their status.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::metrics;
use domain::{BucketFile, BucketSettings, Holding, State, UploadId};
use os::backoff::Backoff;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::Instant,
};

use super::files::{Class, missing_files};
use crate::transfer::{
    file::FileName,
    wanted::{Sources, Wanted},
    window::Window,
};

/// The pauses after errors of the bucket.
const BACKOFF: Backoff = Backoff::from_secs(1, 30);
/// The time that a chunk may take. Its size is fixed, and a distant service takes seconds for it on any link.
const CHUNK_TIME: Duration = Duration::from_secs(16);

#[derive(Debug, Clone, Default)]
pub struct UploadStatus {
    /// Files on this node that the bucket still lacks.
    pub pending_files: u64,
    /// Their size before compression.
    pub pending_bytes: u64,
    /// Why uploads fail. `None` once they work again.
    pub last_error: Option<String>,
}

#[derive(Debug)]
pub struct Uploads {
    status: Mutex<UploadStatus>,
    /// Pending objects whose last upload failed because of a local file.
    failing: Mutex<BTreeSet<Holding>>,
    pause: Mutex<Option<Pause>>,
    pub(super) slots: BTreeMap<Class, Semaphore>,
    /// The files of the jobs that exist.
    pub(super) running: Mutex<BTreeSet<BucketFile>>,
    /// Uploads in which a download has found a missing or damaged object.
    pub(super) damaged: Mutex<BTreeMap<UploadId, (FileName, Sources)>>,
    /// Notified when `damaged` has grown.
    pub(super) wake: Notify,
    pub(super) window: Window,
}

/// The pause of all uploads after errors of the bucket. Other settings end it.
#[derive(Debug)]
struct Pause {
    settings: Arc<BucketSettings>,
    failures: u32,
    until: Instant,
}

impl Default for Uploads {
    fn default() -> Self {
        Self {
            status: Mutex::default(),
            failing: Mutex::default(),
            pause: Mutex::default(),
            slots: Class::SLOTS
                .map(|(class, slots)| (class, Semaphore::new(slots)))
                .into(),
            running: Mutex::default(),
            damaged: Mutex::default(),
            wake: Notify::new(),
            window: Window::new(CHUNK_TIME),
        }
    }
}

impl Uploads {
    pub fn status(&self) -> UploadStatus {
        self.status.lock().clone()
    }

    /// Sets the status to the `objects` that this node has yet to upload.
    pub fn set_pending(&self, state: &State, objects: &BTreeSet<Holding>) {
        let files = objects
            .iter()
            .filter_map(|object| missing_files(state, *object));
        let sizes: BTreeMap<_, _> = files
            .flatten()
            .map(|file| (file.name, file.bytes))
            .collect();
        self.failing
            .lock()
            .retain(|object| objects.contains(object));

        let mut status = self.status.lock();
        status.pending_files = sizes.len() as u64;
        status.pending_bytes = sizes.values().sum();
        if objects.is_empty() {
            status.last_error = None;
        }
    }

    pub fn is_running(&self, file: &BucketFile) -> bool {
        self.running.lock().contains(file)
    }

    pub(super) fn is_paused(&self, state: &State) -> bool {
        let pause = self.pause.lock();
        pause
            .as_ref()
            .zip(state.writable_bucket())
            .is_some_and(|(pause, bucket)| {
                pause.settings == bucket.settings && Instant::now() < pause.until
            })
    }

    /// `object` is `None` after a repair.
    pub(super) fn note_success(&self, object: Option<Holding>) {
        *self.pause.lock() = None;

        let mut failing = self.failing.lock();
        failing.retain(|other| Some(*other) != object);
        if failing.is_empty() {
            self.status.lock().last_error = None;
        }
    }

    pub(super) fn note_failure_of_object(&self, object: Holding, error: String) {
        self.failing.lock().insert(object);
        self.note_failure(error);
    }

    pub(super) fn note_failure_of_bucket(&self, state: &State, error: String) {
        self.note_failure(error);
        let Some(bucket) = state.writable_bucket() else {
            return;
        };
        // Jobs that ran at the same time count as one failure.
        if self.is_paused(state) {
            return;
        }

        let mut pause = self.pause.lock();
        let earlier = pause.take().filter(|last| last.settings == bucket.settings);
        let failures = earlier.map_or(0, |last| last.failures);
        *pause = Some(Pause {
            settings: Arc::clone(&bucket.settings),
            failures: failures + 1,
            until: Instant::now() + BACKOFF.pause(failures),
        });
    }

    /// Replaces an upload as soon as a node with the file is online.
    pub(in crate::transfer) fn note_damaged(&self, wanted: &Wanted, upload: UploadId) {
        if self
            .damaged
            .lock()
            .insert(upload, (wanted.file, wanted.sources))
            .is_none()
        {
            tracing::error!(file = wanted.file.relative(), %upload, "a file is missing or damaged in the store");
            metrics::damaged_upload();
            self.wake.notify_one();
        }
    }

    pub(super) fn note_failure(&self, error: String) {
        metrics::upload_failed();
        let previous = self.status.lock().last_error.replace(error.clone());
        if previous.as_ref() != Some(&error) {
            tracing::warn!(error, "cannot upload to the store; trying again");
        }
    }
}
