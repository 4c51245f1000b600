//! Tries new settings of the store on all nodes, and then proposes them.

use std::time::Duration;

use common::store_contents::{list_backups, missing_uploads};
use domain::{Actor, Bucket, BucketSettings, RequestKey, SetBucket};
use store::{BucketError, Objects};
use tokio::time::{Instant, timeout, timeout_at};
use ulid::Ulid;

use super::{
    nodes::{StoreNodes, in_time, marker},
    request::StoreChange,
};
use crate::{
    calls::{cluster_access::ClusterAccess, vault},
    errors::{ApiError, StoreError},
    parts::from_node,
};

/// Has a folder for each probe. The collector does not look here, so it cannot make a probe fail.
const PROBES: &str = "probes";
/// Age at which the folder of a probe counts as the remains of an interrupted call.
const PROBE_LIFETIME: Duration = Duration::from_secs(600);
/// Time limit for the first write, after the store has answered a read. A new SeaweedFS holds writes back for 15 s.
const FIRST_WRITE_TIMEOUT: Duration = Duration::from_secs(25);

from_node! {
    /// Carries out `SetStore`.
    StoreSetup {
        cluster: ClusterAccess,
        nodes: StoreNodes,
    }
}

impl StoreSetup {
    pub(super) async fn set(
        &self,
        by: &Actor,
        change: StoreChange,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let sealed_secrets = vault::open(&self.cluster, deadline)
            .await?
            .encrypt_bucket_secrets(&change.secrets)
            .map_err(|error| ApiError::Internal(error.to_string()))?;

        let state = self.cluster.read(deadline).await?;
        let Some(bucket) = &state.bucket else {
            let settings = change.first_settings(self.new_owner(), sealed_secrets);
            return self.set_first(by, change.request, settings, deadline).await;
        };

        let settings = change.next_settings(&bucket.settings, sealed_secrets)?;
        self.try_change(bucket, &settings, deadline).await?;
        self.cluster
            .change(by, change.request, SetBucket { settings }.into(), deadline)
            .await?;
        Ok(())
    }

    async fn set_first(
        &self,
        by: &Actor,
        request: RequestKey,
        settings: BucketSettings,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let objects = self.nodes.open(&settings).await?;
        self.check_unused(&objects).await?;
        self.probe(&objects, &settings).await?;

        // The probe took time, in which another call may have set the store.
        let owner = settings.owner;
        if self.cluster.read(deadline).await?.bucket.is_none() {
            in_time(objects.claim()).await?;
        }
        let proposed = self
            .cluster
            .change(by, request, SetBucket { settings }.into(), deadline)
            .await;

        // This call may still have overwritten the claim of one that was faster.
        if self
            .cluster
            .state()
            .bucket
            .as_ref()
            .is_some_and(|bucket| bucket.settings.owner != owner)
        {
            in_time(self.cluster.bucket()?.claim()).await?;
        }
        proposed.map(drop)
    }

    /// The upper half names the incarnation, by which the cluster recognizes its own claim after `store unset`.
    fn new_owner(&self) -> u128 {
        (self.incarnation_mark() << 64) | u128::from(Ulid::generate().0 as u64)
    }

    /// Random bits of the incarnation's ULID.
    fn incarnation_mark(&self) -> u128 {
        u128::from(self.cluster.identity.incarnation.0 as u64)
    }

    /// A restored cluster has the same id as the original. Neither may take the objects of the other.
    async fn check_unused(&self, objects: &Objects) -> Result<(), StoreError> {
        match in_time(objects.owner()).await? {
            Some(owner) if owner >> 64 != self.incarnation_mark() => {
                Err(StoreError::Occupied(self.cluster.id()))
            }
            _ => Ok(()),
        }
    }

    async fn try_change(
        &self,
        bucket: &Bucket,
        settings: &BucketSettings,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        if settings.is_read_only {
            return self.nodes.probe(settings, None).await;
        }

        let objects = self.nodes.open(settings).await?;
        let is_claimed = match in_time(objects.check_owner()).await {
            Ok(()) => true,
            Err(BucketError::Unclaimed | BucketError::Damaged(_)) => false,
            // The leader has yet to adopt the store of the cluster from which this one was restored.
            Err(BucketError::TakenOver)
                if !bucket.backups.is_adopted
                    && in_time(objects.owner())
                        .await?
                        .is_some_and(|owner| settings.succeeds(owner)) =>
            {
                true
            }
            Err(error) => return Err(error.into()),
        };
        if !is_claimed {
            self.check_backups(bucket, &objects).await?;
        }
        self.probe(&objects, settings).await?;

        if settings.location != bucket.settings.location {
            self.check_copied(bucket, &objects, deadline).await?;
        }
        if !is_claimed {
            in_time(objects.claim()).await?;
        }
        Ok(())
    }

    /// Recognizes the cluster's objects without the record of their owner. A folder that is not mounted has no backups,
    /// and a cluster that has taken the store over has written newer ones.
    async fn check_backups(&self, bucket: &Bucket, objects: &Objects) -> Result<(), StoreError> {
        let backups = &bucket.backups;
        match in_time(list_backups(objects)).await?.pop_last() {
            None => Err(StoreError::NotCopied(self.cluster.id())),
            Some((newest, _))
                if backups.kept.contains_key(&newest) || backups.open == Some(newest) =>
            {
                Ok(())
            }
            Some(_) => Err(StoreError::Occupied(self.cluster.id())),
        }
    }

    /// Refuses a copy of the store that lacks a part of the files which the state had `before` the listing, and still has.
    /// Files that were uploaded after the listing are checked by the leader, when it adopts the new location.
    async fn check_copied(
        &self,
        before: &Bucket,
        objects: &Objects,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let missing = timeout_at(deadline, missing_uploads(objects, before, || ()))
            .await
            .map_err(|_| BucketError::Silent)??;

        // Backups after the copy's newest one were made since it was taken.
        let copied = in_time(list_backups(objects)).await?;
        let newest = copied.keys().next_back();
        let mut due = before
            .backups
            .kept
            .keys()
            .filter(|id| newest.is_none_or(|newest| *id <= newest));
        // Until it is adopted, a restored state lists backups that have been deleted since.
        if before.backups.is_adopted && due.any(|id| !copied.contains_key(id)) {
            return Err(StoreError::NotCopied(self.cluster.id()).into());
        }

        let state = self.cluster.read(deadline).await?;
        let mut files = state.bucket.iter().flat_map(|bucket| bucket.files.iter());
        if files.any(|(file, upload)| missing.get(file) == Some(&upload.id)) {
            return Err(StoreError::NotCopied(self.cluster.id()).into());
        }
        Ok(())
    }

    async fn probe(&self, objects: &Objects, settings: &BucketSettings) -> Result<(), ApiError> {
        let id = Ulid::generate();
        let folder = format!("{PROBES}/{id}");
        timeout(
            FIRST_WRITE_TIMEOUT,
            objects.put(&marker(&folder), b"marker"),
        )
        .await
        .map_err(|_| BucketError::Silent)??;

        let probed = self.nodes.probe(settings, Some(&folder)).await;
        let deleted = in_time(delete_probes(objects, id)).await;
        probed?;
        Ok(deleted?)
    }
}

/// Deletes the folder of the probe `own`, and those that interrupted calls have left.
async fn delete_probes(objects: &Objects, own: Ulid) -> Result<(), BucketError> {
    objects.delete_folder(&format!("{PROBES}/{own}")).await?;
    for name in objects.folders(PROBES).await? {
        if name
            .parse()
            .is_ok_and(|id: Ulid| id.datetime() + PROBE_LIFETIME < own.datetime())
        {
            objects.delete_folder(&format!("{PROBES}/{name}")).await?;
        }
    }
    Ok(())
}
