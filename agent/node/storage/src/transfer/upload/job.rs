//! Uploads the missing files of one image or snapshot, with two log entries. Also gives up damaged uploads.

use std::{collections::BTreeMap, fs::File, sync::Arc, time::Duration};

use common::cluster::Cluster;
use domain::{
    BeginUploads, BucketFile, FinishUploads, Holding, LoseUploads, RequestKey, State, UploadId,
    UploadIds, Uploaded,
};
use os::failpoint;
use store::BucketError;
use tokio::time::{Instant, sleep, timeout};
use ulid::Ulid;

use super::{
    errors::UploadError,
    files::{LocalFile, content_of},
    put::{FileUploader, retry},
};
use crate::{
    Storage,
    transfer::{
        file::{Expected, FileName},
        stored::{Depth, check_upload},
    },
};

/// Time limit for a log entry, and for reading the bucket's owner.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between two checks of the bucket's owner during an upload.
const OWNER_INTERVAL: Duration = Duration::from_secs(10);

/// Its files are [running](super::Uploads::is_running) until it is dropped.
pub(super) struct UploadJob {
    pub storage: Arc<Storage>,
    pub object: Holding,
    pub files: Vec<LocalFile>,
}

impl Drop for UploadJob {
    fn drop(&mut self) {
        let mut running = self.storage.transfers.uploads.running.lock();
        for file in &self.files {
            running.remove(&file.name.in_bucket());
        }
    }
}

impl UploadJob {
    /// Leaves the uploads open that it does not complete.
    pub async fn run(self) -> Result<(), UploadError> {
        let cluster = &self.storage.cluster;
        // While the bucket is absent, attempts cost no log entry.
        check_owner(cluster).await?;
        let uploads = self.begin().await?;
        failpoint::reached("upload.begun");

        let mut files = BTreeMap::new();
        let outcome = tokio::select! {
            outcome = self.upload_all(&uploads, &mut files) => outcome,
            error = until_disowned(cluster) => return Err(error.into()),
        };

        if !files.is_empty() {
            retry(&self.storage, || check_owner(cluster)).await?;
            cluster
                .report(
                    FinishUploads {
                        files,
                        objects: vec![self.object],
                    }
                    .into(),
                )
                .await
                .transpose()?;
            failpoint::reached("upload.finished");
        }
        outcome
    }

    async fn begin(&self) -> Result<UploadIds, UploadError> {
        let cluster = &self.storage.cluster;
        let uploads: UploadIds = self
            .files
            .iter()
            .map(|file| (file.name.in_bucket(), UploadId(Ulid::generate().0)))
            .collect();
        let key = RequestKey {
            id: Ulid::generate().to_string(),
            body: [0; 32],
        };
        let command = BeginUploads {
            node: cluster.here(),
            uploads: uploads.clone(),
        };
        cluster
            .propose(Some(key), command.into(), Instant::now() + TIMEOUT)
            .await??;
        Ok(uploads)
    }

    async fn upload_all(
        &self,
        uploads: &UploadIds,
        complete: &mut BTreeMap<BucketFile, Uploaded>,
    ) -> Result<(), UploadError> {
        let uploader = FileUploader::new(&self.storage);
        for file in &self.files {
            let name = file.name.in_bucket();
            let id = uploads[&name];
            let stored_bytes = tokio::select! {
                biased;
                () = self.until_unwanted(name, id) => continue,
                stored = async { uploader.upload(file.name, self.open(&uploader, file).await?, id).await } => stored?,
            };
            complete.insert(name, Uploaded { id, stored_bytes });
        }
        Ok(())
    }

    /// Opens an intact file. A damaged file of a snapshot is recorded, so that this node no longer counts as a holder.
    async fn open(
        &self,
        uploader: &FileUploader<'_>,
        file: &LocalFile,
    ) -> Result<File, UploadError> {
        let cluster = &self.storage.cluster;
        let mut error = match uploader.open_verified(file.name, file.expected).await {
            Err(error @ UploadError::Damaged(_)) => error,
            opened => return opened,
        };

        // The stream says which pages are compared, so the damage may be there.
        if let Some(content) = content_of(&cluster.state(), self.object) {
            let stream = uploader.open_verified(
                FileName::Stream(content.stream),
                Expected::Bytes(content.stream_checksum),
            );
            error = stream.await.err().unwrap_or(error);
        }
        // The pages of a deleted snapshot may have been trimmed.
        if let UploadError::Damaged(file) = &error
            && matches!(self.object, Holding::Snapshot(_))
            && cluster.state().is_held_by(self.object, cluster.here())
        {
            self.storage
                .snapshots
                .note_damaged(file.clone(), error.to_string());
            self.storage.wake.notify_one();
        }
        Err(error)
    }

    async fn until_unwanted(&self, file: BucketFile, upload: UploadId) {
        let mut published = self.storage.cluster.raft.published();
        // The channel cannot close while the node exists.
        drop(
            published
                .wait_for(|now| !self.is_wanted(&now.view, file, upload))
                .await,
        );
    }

    /// A file stays wanted while a later snapshot has it. Otherwise a VM that is suspended often would never get its
    /// base uploaded.
    fn is_wanted(&self, state: &State, file: BucketFile, upload: UploadId) -> bool {
        let open = state
            .bucket
            .as_ref()
            .and_then(|bucket| bucket.uploads.get(&file));
        open.is_some_and(|open| open.id == upload)
            && (state.holders_of(self.object).is_some()
                || !state.holders_of_shared_file(file).is_empty())
    }
}

/// Makes the state forget an upload if it is really damaged. A node with the file then uploads it again.
pub(super) async fn repair(
    storage: &Storage,
    file: FileName,
    upload: UploadId,
) -> Result<(), UploadError> {
    let cluster = &storage.cluster;
    check_owner(cluster).await?;

    if let Err(error) = check_upload(&cluster.bucket()?, upload, Depth::Content).await {
        if !error.is_damage() {
            return Err(error.into());
        }
        check_owner(cluster).await?;
        let uploads = [(file.in_bucket(), upload)].into();
        cluster
            .report(LoseUploads { uploads }.into())
            .await
            .transpose()?;
    }
    storage.transfers.uploads.damaged.lock().remove(&upload);
    Ok(())
}

async fn check_owner(cluster: &Cluster) -> Result<(), BucketError> {
    let objects = cluster.bucket()?;
    timeout(TIMEOUT, objects.check_owner())
        .await
        .unwrap_or(Err(BucketError::Silent))
}

async fn until_disowned(cluster: &Cluster) -> BucketError {
    loop {
        sleep(OWNER_INTERVAL).await;
        if let Err(error @ (BucketError::TakenOver | BucketError::Unclaimed)) =
            check_owner(cluster).await
        {
            return error;
        }
    }
}
