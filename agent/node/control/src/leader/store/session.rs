//! The steps that change both the bucket and the state.

use std::{sync::Arc, time::Duration};

use common::{backup::Backup, cluster::Cluster, store_contents};
use domain::{
    AdoptBackups, BackupId, BeginBackup, Bucket, BucketIds, BucketSettings, Command, ExpireBackups,
    FinishBackup, LoseUploads, Published, State, UploadIds,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use os::failpoint;
use store::{BucketError, Objects};
use tokio::time::Instant;
use ulid::Ulid;

use super::errors::UpkeepError;

/// Time limit for a proposal or a read barrier.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Number of attempts to open a backup while other nodes do the same.
const ATTEMPTS: usize = 10;
/// Number of folders that are deleted after one look at the bucket's owner.
const DELETE_BATCH: usize = 128;
/// Number of uploads in one command.
const LOSE_BATCH: usize = 4096;

/// Writes a backup that includes all changes before the call.
pub async fn backup_now(cluster: &Cluster) -> Result<BackupId, UpkeepError> {
    let session = Session::open(cluster).await?;
    session.adopt().await?;
    Ok(session.back_up().await?.id)
}

pub(super) async fn propose(cluster: &Cluster, command: Command) -> Result<(), UpkeepError> {
    cluster
        .propose(None, command, Instant::now() + TIMEOUT)
        .await??;
    Ok(())
}

/// A backup in the bucket, with its content.
pub(super) struct SavedState {
    pub(super) id: BackupId,
    pub(super) state: Arc<State>,
}

/// Access to the bucket under one version of its settings. The state of one bucket thus never decides about another.
pub(super) struct Session<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) settings: Arc<BucketSettings>,
    pub(super) objects: Arc<Objects>,
}

impl<'a> Session<'a> {
    pub(super) async fn open(cluster: &'a Cluster) -> Result<Self, UpkeepError> {
        cluster.raft.read_barrier(Instant::now() + TIMEOUT).await?;

        let state = cluster.state();
        let bucket = state.bucket.as_ref().ok_or(BucketError::NotSet)?;
        let session = Self {
            cluster,
            settings: Arc::clone(&bucket.settings),
            objects: cluster.bucket()?,
        };

        // The objects were opened with a later state.
        session.bucket_in(&cluster.state())?;
        Ok(session)
    }

    /// Returns the bucket's record after a read barrier.
    pub(super) async fn latest(&self) -> Result<Bucket, UpkeepError> {
        self.cluster
            .raft
            .read_barrier(Instant::now() + TIMEOUT)
            .await?;
        self.bucket_in(&self.cluster.state()).cloned()
    }

    fn bucket_in<'s>(&self, state: &'s State) -> Result<&'s Bucket, UpkeepError> {
        let bucket = state
            .bucket
            .as_ref()
            .filter(|bucket| bucket.settings == self.settings);
        bucket.ok_or(UpkeepError::SettingsChanged)
    }

    /// Makes a new or restored state agree with the bucket, unless that was done.
    pub(super) async fn adopt(&self) -> Result<(), UpkeepError> {
        let bucket = self.latest().await?;
        if bucket.backups.is_adopted {
            return Ok(());
        }

        if self
            .objects
            .owner()
            .await?
            .is_some_and(|owner| self.settings.succeeds(owner))
        {
            self.objects.claim().await?;
        }
        self.objects.check_owner().await?;

        let missing = store_contents::missing_uploads(&self.objects, &bucket, || ()).await?;
        let found = store_contents::list_backups(&self.objects).await?;
        // A folder that was unmounted meanwhile looks empty.
        self.objects.check_owner().await?;

        self.lose(missing).await?;
        propose(
            self.cluster,
            AdoptBackups {
                owner: self.settings.owner,
                found,
            }
            .into(),
        )
        .await
    }

    pub(super) async fn lose(&self, uploads: UploadIds) -> Result<(), UpkeepError> {
        for batch in Vec::from_iter(uploads).chunks(LOSE_BATCH) {
            tracing::warn!(
                files = batch.len(),
                "files are missing or damaged in the store"
            );
            let uploads = batch.iter().copied().collect();
            propose(self.cluster, LoseUploads { uploads }.into()).await?;
        }
        Ok(())
    }

    pub(super) async fn back_up(&self) -> Result<SavedState, UpkeepError> {
        self.objects.check_owner().await?;
        let (id, published) = self.begin_backup().await?;
        failpoint::reached("upkeep.backup-begun");

        let stored_bytes =
            store_contents::write_backup(&self.objects, id, self.backup_of(&published)?).await?;
        failpoint::reached("upkeep.backup-written");

        // The backup is worthless if the bucket was unmounted, taken over or moved meanwhile.
        self.objects.check_owner().await?;
        self.latest().await?;
        propose(
            self.cluster,
            FinishBackup {
                owner: self.settings.owner,
                id,
                stored_bytes,
            }
            .into(),
        )
        .await?;

        tracing::debug!(%id, stored_bytes, "wrote a backup to the store");
        Ok(SavedState {
            id,
            state: published.view,
        })
    }

    /// Returns a new backup's id, and a state in which that backup is open.
    async fn begin_backup(&self) -> Result<(BackupId, Published), UpkeepError> {
        for _ in 0..ATTEMPTS {
            let id = self
                .latest()
                .await?
                .backups
                .next_id(self.cluster.now(), Ulid::generate().random());
            propose(
                self.cluster,
                BeginBackup {
                    owner: self.settings.owner,
                    id,
                }
                .into(),
            )
            .await?;

            self.latest().await?;
            let published = self.cluster.raft.published().borrow().clone();
            if self.bucket_in(&published.view)?.backups.open == Some(id) {
                return Ok((id, published));
            }
        }
        Err(UpkeepError::Overtaken)
    }

    fn backup_of(&self, published: &Published) -> Result<Backup, UpkeepError> {
        let authority = self.cluster.authority();
        if let Some(replacement) = &published.view.replacement
            && replacement.signing().fingerprint != authority.fingerprint()
        {
            return Err(UpkeepError::OldAuthority);
        }

        Ok(Backup {
            authority_key: Some(authority.key_der()),
            ..Backup::of(self.cluster, published, &authority)
        })
    }

    pub(super) async fn expire(&self, ids: Vec<BackupId>) -> Result<(), UpkeepError> {
        if !ids.is_empty() {
            propose(
                self.cluster,
                ExpireBackups {
                    owner: self.settings.owner,
                    ids,
                }
                .into(),
            )
            .await?;
            failpoint::reached("upkeep.backups-expired");
        }
        Ok(())
    }

    /// Deletes `garbage`, and removes it from `seen`. Returns false if it stopped early because `limit` has passed.
    pub(super) async fn delete(
        &self,
        garbage: BucketIds,
        seen: &mut BucketIds,
        limit: Duration,
    ) -> Result<bool, UpkeepError> {
        let begun = Instant::now();

        for batch in Vec::from_iter(garbage.backups).chunks(DELETE_BATCH) {
            let folders = batch
                .iter()
                .copied()
                .map(store_contents::backup_folder)
                .collect();
            self.delete_folders(folders).await?;
            for id in batch {
                seen.backups.remove(id);
            }
            failpoint::reached("upkeep.backup-deleted");

            if begun.elapsed() > limit {
                return Ok(false);
            }
        }

        for batch in Vec::from_iter(garbage.uploads).chunks(DELETE_BATCH) {
            let folders = batch
                .iter()
                .copied()
                .map(store_contents::upload_folder)
                .collect();
            self.delete_folders(folders).await?;
            for id in batch {
                seen.uploads.remove(id);
            }

            if begun.elapsed() > limit {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn delete_folders(&self, folders: Vec<String>) -> Result<(), UpkeepError> {
        self.bucket_in(&self.cluster.state())?;
        self.objects.check_owner().await?;

        let deletions = stream::iter(folders)
            .map(|folder| async move { self.objects.delete_folder(&folder).await });
        Ok(deletions
            .buffer_unordered(store_contents::REQUESTS)
            .try_collect()
            .await?)
    }
}
