//! Reasons why the upkeep of the bucket fails. Each text includes its cause, since the state stores it.

use std::io;

use bucket::BucketError;
use domain::{BackupId, Rejection, Violation};
use raft::node::{ProposeError, ReadError};

use crate::{backup::BackupError, storage::transfer::StoredError};

#[derive(Debug, thiserror::Error)]
pub enum UpkeepError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Stored(#[from] StoredError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] ReadError),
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
    #[error("the state is inconsistent, so its backup could not be restored: {0}")]
    Inconsistent(Violation),
    #[error("the backup {0} cannot be used: {1}")]
    Undecodable(BackupId, BackupError),
    #[error(
        "nothing is deleted from the store, because a backup cannot be read: {0}; run `fpagent store check --repair`"
    )]
    DeletionStopped(Box<Self>),
}

impl UpkeepError {
    /// True if an object is missing or unusable, although the bucket answers.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Undecodable(..) | Self::Bucket(BucketError::Missing(_) | BucketError::Damaged(_))
        )
    }
}
