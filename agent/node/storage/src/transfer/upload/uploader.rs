//! Runs the uploads that the planner of copies asks for, each in a slot of its class, and the repairs of damaged ones.

use std::{sync::Arc, time::Duration};

use client::failure::chain;
use domain::{Holding, SnapshotId, State, UploadId};
use tokio::time::sleep;

use super::{
    files::{Class, LocalFile, missing_files, missing_working_set},
    job::{UploadJob, repair},
};
use crate::{
    Storage,
    transfer::{
        file::FileName,
        source::{holders, upload_of},
    },
};

/// Interval between two checks whether an upload or a repair can begin.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Storage {
    /// Uploads the files of an object that the bucket lacks and nobody uploads, if the cluster may write to the bucket.
    ///
    /// # Errors
    ///
    /// Why a file of this object cannot be uploaded. A failure of the bucket is no error: it delays all uploads.
    pub async fn upload(self: &Arc<Self>, object: Holding) -> Result<(), String> {
        let uploads = &self.transfers.uploads;
        let Some(files) = missing_files(&self.cluster.state(), object) else {
            return Ok(());
        };
        let _slot = uploads.slots[&Class::of(object, &files)].acquire().await;
        self.until_bucket_may_work().await;

        let Some(job) = self.claim_files(object) else {
            return Ok(());
        };
        let outcome = tokio::select! {
            outcome = job.run() => outcome,
            () = self.until_read_only() => return Ok(()),
        };

        let state = self.cluster.state();
        match outcome {
            Ok(()) => uploads.note_success(Some(object)),
            Err(_) if state.holders_of(object).is_none() => {}
            Err(error) if error.is_of_file() => {
                uploads.note_failure_of_object(object, chain(&error));
                return Err(chain(&error));
            }
            Err(error) => uploads.note_failure_of_bucket(&state, chain(&error)),
        }
        Ok(())
    }

    /// True if this node has a working set of the snapshot that the bucket lacks.
    pub fn has_working_set_to_upload(&self, state: &State, snapshot: SnapshotId) -> bool {
        self.working_set(state, Holding::Snapshot(snapshot))
            .is_some()
    }

    fn working_set(&self, state: &State, object: Holding) -> Option<LocalFile> {
        missing_working_set(state, object).filter(|file| file.name.path(&self.layout).exists())
    }

    /// Returns a job for the files of `object` that no other job has. `None` if there are none.
    fn claim_files(self: &Arc<Self>, object: Holding) -> Option<UploadJob> {
        // The state is read under the lock: a job's files are in the state before the job releases them.
        let mut running = self.transfers.uploads.running.lock();
        let state = self.cluster.state();
        let bucket = state.writable_bucket()?;

        let mut files = missing_files(&state, object).unwrap_or_default();
        files.extend(self.working_set(&state, object));
        files.retain(|file| {
            let name = file.name.in_bucket();
            let is_usable = self.snapshots.check_file(&file.name.relative()).is_ok();
            is_usable && !bucket.uploads.contains_key(&name) && !running.contains(&name)
        });
        if files.is_empty() {
            return None;
        }

        running.extend(files.iter().map(|file| file.name.in_bucket()));
        Some(UploadJob {
            storage: Arc::clone(self),
            object,
            files,
        })
    }

    async fn until_bucket_may_work(&self) {
        while self.transfers.uploads.is_paused(&self.cluster.state()) {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn until_read_only(&self) {
        let mut published = self.cluster.raft.published();
        let read_only = published.wait_for(|now| now.view.writable_bucket().is_none());
        // The channel cannot close while the node exists.
        drop(read_only.await);
    }

    /// Gives up the uploads in which downloads have found damage, so that they are made again. Can be dropped at any
    /// point.
    pub async fn repair_uploads(self: Arc<Self>) {
        let uploads = &self.transfers.uploads;
        loop {
            if uploads.damaged.lock().is_empty() {
                uploads.wake.notified().await;
            }
            self.until_bucket_may_work().await;
            let Some((file, upload)) = self.next_repair() else {
                sleep(POLL_INTERVAL).await;
                continue;
            };

            match repair(&self, file, upload).await {
                Ok(()) => uploads.note_success(None),
                Err(error) => uploads.note_failure_of_bucket(&self.cluster.state(), chain(&error)),
            }
        }
    }

    /// An upload stays while no online node has its file: an administrator may still restore the object.
    fn next_repair(&self) -> Option<(FileName, UploadId)> {
        let state = self.cluster.state();
        let mut online = self.cluster.heartbeats.online().unwrap_or_default();
        online.insert(self.cluster.here());

        let mut damaged = self.transfers.uploads.damaged.lock();
        damaged.retain(|upload, (file, _)| upload_of(&state, *file) == Some(*upload));
        state.writable_bucket()?;
        damaged.iter().find_map(|(upload, (file, sources))| {
            let nodes =
                &holders(&state, *sources) | &state.holders_of_shared_file(file.in_bucket());
            (!nodes.is_disjoint(&online)).then_some((*file, *upload))
        })
    }
}
