//! Lists the backups and uploads in the bucket, and reads and writes backups. `fpagent store restore` uses this, too.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
    sync::Arc,
};

use bucket::{BucketError, Objects};
use domain::{BackupId, Bucket, BucketFile, BucketIds, UploadId, UploadIds, Uploaded};
use futures::{StreamExt as _, stream};

use super::errors::UpkeepError;
use crate::{backup::Backup, blocking::blocking};

const BACKUPS: &str = "backups";
const FILES: &str = "files";
/// Number of small requests at a time.
pub(super) const REQUESTS: usize = 16;

pub(super) fn backup_folder(id: BackupId) -> String {
    format!("{BACKUPS}/{id}")
}

pub(super) fn upload_folder(id: UploadId) -> String {
    format!("{FILES}/{id}")
}

pub(super) fn backup_object(id: BackupId) -> String {
    format!("{}/state", backup_folder(id))
}

/// Lists all that has objects, including the remains of broken writes. Ignores names that no agent gives.
pub(super) async fn list_ids(objects: &Objects) -> Result<BucketIds, BucketError> {
    Ok(BucketIds {
        backups: parse_ids(&objects.folders(BACKUPS).await?),
        uploads: parse_ids(&objects.folders(FILES).await?),
    })
}

fn parse_ids<Id: FromStr + Ord>(names: &[String]) -> BTreeSet<Id> {
    names.iter().filter_map(|name| name.parse().ok()).collect()
}

/// Lists the complete backups, with their sizes in bytes.
pub async fn list_backups(objects: &Objects) -> Result<BTreeMap<BackupId, u64>, BucketError> {
    let listed = objects.list(BACKUPS).await?;
    let backups = listed.iter().filter_map(|object| {
        let id = object.name.split('/').nth(1)?.parse().ok()?;
        (object.name == backup_object(id)).then_some((id, object.bytes))
    });
    Ok(backups.collect())
}

pub async fn read_backup(objects: &Objects, id: BackupId) -> Result<Backup, UpkeepError> {
    let compressed = objects.get(&backup_object(id)).await?;
    let backup = blocking(move || Ok(Backup::read(&zstd::decode_all(&compressed[..])?))).await?;
    backup.map_err(|error| UpkeepError::Undecodable(id, error))
}

/// Returns the size of the object in bytes.
pub(super) async fn write_backup(
    objects: &Arc<Objects>,
    id: BackupId,
    backup: Backup,
) -> Result<u64, UpkeepError> {
    let sealer = Arc::clone(objects);
    let sealed = blocking(move || Ok(seal_backup(&sealer, id, &backup))).await??;

    let bytes = sealed.len() as u64;
    objects
        .put_sealed(&backup_object(id), sealed.into())
        .await?;
    Ok(bytes)
}

fn seal_backup(objects: &Objects, id: BackupId, backup: &Backup) -> Result<Vec<u8>, UpkeepError> {
    // A backup that cannot be restored must not displace those that can.
    domain::check(&backup.state).map_err(UpkeepError::Inconsistent)?;

    let compressed = zstd::bulk::compress(&backup.to_bytes(), zstd::DEFAULT_COMPRESSION_LEVEL)?;
    Ok(objects.seal(&backup_object(id), 0, &compressed)?)
}

pub(super) async fn folder_bytes(objects: &Objects, folder: String) -> Result<u64, BucketError> {
    Ok(objects
        .list(&folder)
        .await?
        .iter()
        .map(|object| object.bytes)
        .sum())
}

pub(super) fn files_of(bucket: &Bucket) -> Vec<(BucketFile, Uploaded)> {
    bucket
        .files
        .iter()
        .map(|(file, uploaded)| (*file, *uploaded))
        .collect()
}

/// Returns the uploads of which objects are gone. Calls `progress` after each file.
pub async fn missing_uploads(
    objects: &Objects,
    bucket: &Bucket,
    progress: impl Fn(),
) -> Result<UploadIds, BucketError> {
    let mut sizes = stream::iter(files_of(bucket))
        .map(|(file, uploaded)| async move {
            (
                file,
                folder_bytes(objects, upload_folder(uploaded.id)).await,
            )
        })
        .buffer_unordered(REQUESTS);

    let mut missing = UploadIds::new();
    while let Some((file, bytes)) = sizes.next().await {
        let uploaded = bucket.files[&file];
        if bytes? < uploaded.stored_bytes {
            missing.insert(file, uploaded.id);
        }
        progress();
    }
    Ok(missing)
}
