//! Lists the backups and uploads in the bucket, and reads and writes backups. `fpagent store restore` uses this, too.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    str::FromStr,
    sync::Arc,
};

use domain::{BackupId, Bucket, BucketFile, BucketIds, UploadId, UploadIds, Uploaded, Violation};
use futures::{StreamExt as _, stream};
use store::{BucketError, Objects};

use crate::{
    backup::{Backup, BackupError},
    blocking::blocking,
};

const BACKUPS: &str = "backups";
const FILES: &str = "files";
/// Number of small requests at a time.
pub const REQUESTS: usize = 16;

/// Why a backup cannot be read from the bucket, or written to it. Each text includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum StoredBackupError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the state is inconsistent, so its backup could not be restored: {0}")]
    Inconsistent(Violation),
    #[error("the backup {0} cannot be used: {1}")]
    Undecodable(BackupId, BackupError),
}

impl StoredBackupError {
    /// True if the backup is missing or unusable, although the bucket answers.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Undecodable(..) | Self::Bucket(BucketError::Missing(_) | BucketError::Damaged(_))
        )
    }
}

pub fn backup_folder(id: BackupId) -> String {
    format!("{BACKUPS}/{id}")
}

pub fn upload_folder(id: UploadId) -> String {
    format!("{FILES}/{id}")
}

pub fn backup_object(id: BackupId) -> String {
    format!("{}/state", backup_folder(id))
}

/// Lists all that has objects, including the remains of broken writes. Ignores names that no agent gives.
pub async fn list_ids(objects: &Objects) -> Result<BucketIds, BucketError> {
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

pub async fn read_backup(objects: &Objects, id: BackupId) -> Result<Backup, StoredBackupError> {
    let compressed = objects.get(&backup_object(id)).await?;
    let backup = blocking(move || Ok(Backup::read(&zstd::decode_all(&compressed[..])?))).await?;
    backup.map_err(|error| StoredBackupError::Undecodable(id, error))
}

/// Returns the size of the object in bytes.
pub async fn write_backup(
    objects: &Arc<Objects>,
    id: BackupId,
    backup: Backup,
) -> Result<u64, StoredBackupError> {
    let encrypter = Arc::clone(objects);
    let encrypted = blocking(move || Ok(encrypt_backup(&encrypter, id, &backup))).await??;

    let bytes = encrypted.len() as u64;
    objects
        .put_encrypted(&backup_object(id), encrypted.into())
        .await?;
    Ok(bytes)
}

fn encrypt_backup(
    objects: &Objects,
    id: BackupId,
    backup: &Backup,
) -> Result<Vec<u8>, StoredBackupError> {
    // A backup that cannot be restored must not displace those that can.
    domain::check(&backup.state).map_err(StoredBackupError::Inconsistent)?;

    let compressed = zstd::bulk::compress(&backup.to_bytes(), zstd::DEFAULT_COMPRESSION_LEVEL)?;
    Ok(objects.encrypt(&backup_object(id), 0, &compressed)?)
}

pub async fn folder_bytes(objects: &Objects, folder: String) -> Result<u64, BucketError> {
    Ok(objects
        .list(&folder)
        .await?
        .iter()
        .map(|object| object.bytes)
        .sum())
}

pub fn files_of(bucket: &Bucket) -> Vec<(BucketFile, Uploaded)> {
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
