//! Commands that record the backups in the bucket. Each has no effect unless `owner` is that of the bucket's settings:
//! the bucket may have been unset and set again since the proposer looked.

use std::collections::BTreeMap;

use crate::{ids::BackupId, layout::layouts};

/// Records the backups that the bucket had before, with their sizes in bytes. Only the first such command counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptBackups {
    pub owner: u128,
    pub found: BTreeMap<BackupId, u64>,
}

/// Opens a backup, unless one with a greater id was begun. The backup must be of a state in which it is the open one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeginBackup {
    pub owner: u128,
    pub id: BackupId,
}

/// Keeps a backup that is in the bucket, unless a later one was faster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinishBackup {
    pub owner: u128,
    pub id: BackupId,
    pub stored_bytes: u64,
}

/// Forgets backups other than the newest one, and so leaves them to the collector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpireBackups {
    pub owner: u128,
    pub ids: Vec<BackupId>,
}

/// Sets [`crate::Backups::problem`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportBackups {
    pub owner: u128,
    pub problem: String,
}

layouts! {
    struct AdoptBackups { owner, found }
    struct BeginBackup { owner, id }
    struct FinishBackup { owner, id, stored_bytes }
    struct ExpireBackups { owner, ids }
    struct ReportBackups { owner, problem }
}
