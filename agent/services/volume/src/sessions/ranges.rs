//! The rules of POSIX for a table of locks: which conflict, and how they split and merge.

use guest::volume::FileId;
use serde::{Deserialize, Serialize};

/// A session, as other servers can look it up.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionRef {
    pub epoch: u64,
    /// The name of a VM's session files. A call of the API has none.
    pub name: Option<String>,
}

/// Locks with the same key replace each other.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockKey {
    pub file: FileId,
    pub is_flock: bool,
    pub owner: u64,
    pub holder: SessionRef,
}

/// A lock on the bytes `start..=end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedLock {
    pub key: LockKey,
    pub is_exclusive: bool,
    pub start: u64,
    pub end: u64,
    pub pid: u32,
}

impl GrantedLock {
    fn overlaps(&self, other: &Self) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    /// Whether the locks have different owners, and a byte in common.
    pub fn meets(&self, other: &Self) -> bool {
        self.key.file == other.key.file
            && self.key.is_flock == other.key.is_flock
            && self.key != other.key
            && self.overlaps(other)
    }

    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.meets(other) && (self.is_exclusive || other.is_exclusive)
    }
}

/// Takes the bytes of `range` out of its owner's locks.
pub fn release(table: &mut Vec<GrantedLock>, range: &GrantedLock) {
    let cut: Vec<_> = table
        .extract_if(.., |held| held.key == range.key && held.overlaps(range))
        .collect();
    for held in cut {
        if held.start < range.start {
            table.push(GrantedLock {
                end: range.start - 1,
                ..held.clone()
            });
        }
        if held.end > range.end {
            table.push(GrantedLock {
                start: range.end + 1,
                ..held
            });
        }
    }
}

/// Adds a lock that has no conflict.
pub fn acquire(table: &mut Vec<GrantedLock>, lock: &GrantedLock) {
    release(table, lock);

    let mut merged = lock.clone();
    let neighbours = table.extract_if(.., |held| {
        let touches = held.end + 1 == lock.start || lock.end + 1 == held.start;
        touches && held.key == lock.key && held.is_exclusive == lock.is_exclusive
    });
    for neighbour in neighbours {
        merged.start = merged.start.min(neighbour.start);
        merged.end = merged.end.max(neighbour.end);
    }
    table.push(merged);
}
