//! What the rest of the agent tells the uploader, and learns from it.

use std::{collections::BTreeMap, time::Duration};

use common::metrics;
use domain::UploadId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::transfer::{
    file::FileName,
    wanted::{Sources, Wanted},
    window::Window,
};

#[derive(Debug, Clone, Default)]
pub struct UploadStatus {
    /// Files on this node that the bucket still lacks.
    pub pending_files: u64,
    /// Their size before compression.
    pub pending_bytes: u64,
    /// Why uploads fail. `None` once they work again.
    pub last_error: Option<String>,
}

#[derive(Debug, Default)]
pub struct Uploads {
    pub(super) status: Mutex<UploadStatus>,
    /// Uploads in which a download has found a missing or damaged object.
    pub(super) damaged: Mutex<BTreeMap<UploadId, (FileName, Sources)>>,
    pub(super) wake: Notify,
    pub(super) window: UploadWindow,
}

#[derive(Debug)]
pub(super) struct UploadWindow(pub Window);

impl Default for UploadWindow {
    /// The size of a chunk is fixed, and a distant service takes seconds for it on any link.
    fn default() -> Self {
        Self(Window::new(Duration::from_secs(16)))
    }
}

impl Uploads {
    pub fn status(&self) -> UploadStatus {
        self.status.lock().clone()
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
