//! Reasons why the upkeep of the bucket fails. Each text includes its cause, since the state stores it.

use std::io;

use common::store_contents::StoredBackupError;
use domain::Rejection;
use raft::node::{ProposeError, Unavailable};
use storage::transfer::StoredError;
use store::BucketError;

#[derive(Debug, thiserror::Error)]
pub enum UpkeepError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Backup(StoredBackupError),
    #[error(transparent)]
    Stored(#[from] StoredError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] Unavailable),
    #[error(transparent)]
    Refused(#[from] Rejection),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the store's settings have changed meanwhile; try again")]
    SettingsChanged,
    #[error(
        "the authority was replaced, and this node starts to use the new one within seconds; try again"
    )]
    OldAuthority,
    #[error("other backups are being written; try again")]
    Overtaken,
    #[error(
        "nothing is deleted from the store, because a backup cannot be read: {0}; run `fpagent store check --repair`"
    )]
    DeletionStopped(StoredBackupError),
}

/// The API answers a failure of the bucket with its own code, whatever was being read.
impl From<StoredBackupError> for UpkeepError {
    fn from(error: StoredBackupError) -> Self {
        match error {
            StoredBackupError::Bucket(error) => Self::Bucket(error),
            other => Self::Backup(other),
        }
    }
}
