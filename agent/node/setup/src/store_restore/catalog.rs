//! Finds the clusters and backups in a store that a key opens.

use std::collections::BTreeMap;

use client::failure::Failure;
use common::{backup::Backup, store_contents};
use domain::{BackupId, BucketLocation, BucketSettings, ClusterId};
use store::{BucketError, Objects, Secrets};

const LIST_HINT: &str = "--list shows the clusters and their backups";

/// The backups of one cluster.
pub(super) struct Catalog {
    pub(super) cluster: ClusterId,
    /// Each backup with its size in bytes.
    pub(super) backups: BTreeMap<BackupId, u64>,
    /// Refuses all writes.
    pub(super) objects: Objects,
}

pub(super) fn refused(error: BucketError) -> Failure {
    Failure::refused(error, "")
}

/// Returns at least one catalog. With `only`, looks at no other cluster.
pub(super) async fn find(
    location: &BucketLocation,
    secrets: &Secrets,
    only: Option<ClusterId>,
) -> Result<Vec<Catalog>, Failure> {
    let mut clusters = store::clusters(location, &secrets.credentials)
        .await
        .map_err(refused)?;
    clusters.retain(|cluster| only.is_none_or(|only| only == *cluster));
    clusters.sort();
    if clusters.is_empty() {
        let which = only.map(|id| format!(" {id}")).unwrap_or_default();
        return Err(Failure::refused(
            format!("{} has no cluster{which}", location.url),
            "give the location as it was given to `fpagent store set`",
        ));
    }

    let mut catalogs = Vec::new();
    for cluster in clusters {
        catalogs.extend(
            Catalog::open(cluster, location, secrets)
                .await
                .map_err(refused)?,
        );
    }
    if catalogs.is_empty() {
        return Err(Failure::refused(
            BucketError::WrongKey,
            "use the --key-file of `fpagent store set`",
        ));
    }
    Ok(catalogs)
}

/// Returns the catalog that has `backup`, or else the only one.
pub(super) fn choose(
    mut catalogs: Vec<Catalog>,
    backup: Option<BackupId>,
) -> Result<Catalog, Failure> {
    if let Some(id) = backup {
        let found = catalogs
            .into_iter()
            .find(|catalog| catalog.backups.contains_key(&id));
        return found
            .ok_or_else(|| Failure::refused(format!("the store has no backup {id}"), LIST_HINT));
    }

    if catalogs.len() == 1 {
        return Ok(catalogs.remove(0));
    }
    let message = format!(
        "the store has {} clusters with this key: choose one with --cluster",
        catalogs.len()
    );
    Err(Failure::refused(message, LIST_HINT))
}

impl Catalog {
    /// Returns `None` for a cluster with another key.
    async fn open(
        cluster: ClusterId,
        location: &BucketLocation,
        secrets: &Secrets,
    ) -> Result<Option<Self>, BucketError> {
        let settings = BucketSettings {
            location: location.clone(),
            sealed_secrets: Vec::new(),
            key_id: secrets.key.id(),
            owner: 0,
            is_read_only: true,
            backup_every: 0,
            keep_backups: 0,
        };
        let objects = Objects::open(cluster, &settings, secrets)?;

        match objects.owner().await {
            // A restore writes the owner's record anew.
            Ok(_) | Err(BucketError::Damaged(_)) => {}
            Err(BucketError::WrongKey) => return Ok(None),
            Err(error) => return Err(error),
        }

        let backups = store_contents::list_backups(&objects).await?;
        Ok(Some(Self {
            cluster,
            backups,
            objects,
        }))
    }

    pub(super) fn newest(&self) -> Result<BackupId, Failure> {
        let newest = self.backups.keys().next_back().copied();
        newest.ok_or_else(|| {
            Failure::refused(
                format!("the cluster {} has written no backup", self.cluster),
                "",
            )
        })
    }

    /// Never takes an older backup by itself, since that loses changes.
    pub(super) async fn read(&self, id: BackupId) -> Result<Backup, Failure> {
        store_contents::read_backup(&self.objects, id)
            .await
            .map_err(|error| {
                let hint = match self.backups.range(..id).next_back() {
                    Some((earlier, _)) if error.is_damage() => {
                        format!("restore the one before it with --backup {earlier}")
                    }
                    _ => String::new(),
                };
                Failure::refused(error, &hint)
            })
    }
}
