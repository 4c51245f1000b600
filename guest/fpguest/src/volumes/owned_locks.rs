//! The locks that this guest's programs hold, and the I/O that must fail once they are lost.

use std::collections::BTreeMap;

use fp_guest::volume::{FileId, Lock, LockKind, Operation, Request};

use super::{connection::Origin, process};

/// Names a [`OwnedLocks`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockOwner {
    pub file: FileId,
    pub owner: u64,
    pub is_flock: bool,
}

impl LockOwner {
    pub fn of(file: FileId, lock: &Lock) -> Self {
        Self {
            file,
            owner: lock.owner,
            is_flock: lock.is_flock,
        }
    }
}

/// An owner that has asked for a lock on a file. After a time-out, the server may have granted more than `locks`.
#[derive(Debug, Default)]
pub struct OwnedLocks {
    pub handle: u64,
    is_lost: bool,
    pub is_closing: bool,
    locks: Vec<Lock>,
}

impl OwnedLocks {
    pub fn is_exclusive(&self) -> bool {
        self.locks
            .iter()
            .any(|lock| lock.kind() == LockKind::Exclusive)
    }

    /// Records a granted lock or an unlock.
    pub fn apply(&mut self, new: Lock) {
        for old in std::mem::take(&mut self.locks) {
            if old.start < new.start {
                self.locks.push(Lock {
                    end: old.end.min(new.start - 1),
                    ..old
                });
            }
            if old.end > new.end {
                self.locks.push(Lock {
                    start: old.start.max(new.end + 1),
                    ..old
                });
            }
        }

        if new.kind() != LockKind::Unlock {
            self.locks.push(new);
        }
        self.is_lost &= !self.locks.is_empty();
    }

    /// A lock often protects other files, too, such as a database's journal, and the work of child processes.
    fn covers(&self, file: FileId, request: &Request, origin: Origin) -> bool {
        let Some(operation) = &request.operation else {
            return false;
        };
        match operation {
            Operation::Lock(lock) => {
                file == request.file
                    && lock.kind() != LockKind::Unlock
                    // The kernel reuses the owner of a closed file at once.
                    && !self.is_closing
                    && self.locks.iter().any(|held| held.owner == lock.owner)
            }
            // Between transactions, SQLite then fails at its next lock. A failed read of its mapping would be a SIGBUS.
            Operation::Read(_) if self.locks.iter().all(Lock::claims_shared_memory) => false,
            _ if origin.handle == self.handle => true,
            _ if !operation.is_change() || !self.is_exclusive() => false,
            _ if self.is_closing && !origin.is_buffered => false,
            // The kernel writes the pages of a mapping.
            _ if origin.thread == 0 => file == request.file,
            _ => process::lineage(origin.thread)
                .any(|pid| self.locks.iter().any(|held| held.pid == pid)),
        }
    }
}

#[derive(Debug, Default)]
pub struct LockTable {
    pub all: BTreeMap<LockOwner, OwnedLocks>,
    has_losses: bool,
}

impl LockTable {
    pub fn lose_all(&mut self) {
        for owned in self.all.values_mut() {
            owned.is_lost = !owned.locks.is_empty();
            self.has_losses |= owned.is_lost;
        }
    }

    /// Returns the holders of one file.
    pub fn of(&self, file: FileId) -> impl Iterator<Item = (&LockOwner, &OwnedLocks)> {
        let first = LockOwner {
            file,
            owner: 0,
            is_flock: false,
        };
        self.all
            .range(first..)
            .take_while(move |(owner, _)| owner.file == file)
    }

    /// Whether a request relies on a lost lock.
    pub fn is_fenced(&self, request: &Request, origin: Origin) -> bool {
        let mut lost = self.all.iter().filter(|(_, owned)| owned.is_lost);
        self.has_losses
            && lost.any(|(owner, owned)| {
                owned.covers(owner.file, request, origin)
                    || self.shares_flock(*owner, owned, request, origin)
            })
    }

    /// After `exec 9>lock; flock 9`, a shell has the lock of a process that has ended.
    fn shares_flock(
        &self,
        owner: LockOwner,
        lost: &OwnedLocks,
        request: &Request,
        origin: Origin,
    ) -> bool {
        let is_taken_again = self
            .of(owner.file)
            .any(|(_, owned)| !owned.is_lost && owned.is_exclusive());
        owner.is_flock
            && lost.is_exclusive()
            && !lost.is_closing
            && !is_taken_again
            && request.file != owner.file
            && request.operation.as_ref().is_some_and(Operation::is_change)
            && process::has_open(origin.thread, owner.file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(kind: LockKind, start: u64, end: u64) -> Lock {
        Lock {
            kind: kind.into(),
            start,
            end,
            pid: std::os::unix::process::parent_id(),
            ..Lock::default()
        }
    }

    #[test]
    fn a_lost_lock_stops_the_changes_of_child_processes_until_all_of_it_is_released() {
        let held = lock(LockKind::Exclusive, 10, 19);
        let owner = LockOwner::of(5, &held);
        let mut lock_table = LockTable::default();
        lock_table
            .all
            .entry(owner)
            .or_insert(OwnedLocks {
                handle: 1,
                ..OwnedLocks::default()
            })
            .apply(held);

        let unlink = Request {
            operation: Some(Operation::Unlink(b"journal".to_vec())),
            ..Request::default()
        };
        let lookup = Request {
            operation: Some(Operation::Lookup(b"journal".to_vec())),
            ..Request::default()
        };
        let child = Origin {
            thread: std::process::id(),
            ..Origin::default()
        };
        assert!(!lock_table.is_fenced(&unlink, child));

        lock_table.lose_all();
        assert!(!lock_table.is_fenced(&lookup, child));
        assert!(!lock_table.is_fenced(
            &unlink,
            Origin {
                thread: u32::MAX,
                ..child
            }
        ));
        for (start, end) in [(12, 15), (0, 11), (17, 30), (16, 16)] {
            assert!(lock_table.is_fenced(&unlink, child));
            lock_table
                .all
                .get_mut(&owner)
                .unwrap()
                .apply(lock(LockKind::Unlock, start, end));
        }
        assert!(!lock_table.is_fenced(&unlink, child));
    }
}
