//! The locks of clients. They are entries in files, so they belong to no server: they last through a restart, a drain,
//! and a VM's move to another server. An entry counts for as long as its session exists.

use std::{fs::File, io};

use guest::volume::{END_OF_FILE, FileId, Lock, LockKind};
use rustix::{fs::Mode, io::Errno};

use super::{
    host_locks::HostLocks,
    ranges::{self, GrantedLock, LockKey, SessionRef},
    registry::Registry,
};
use crate::{
    disk::{beneath, state_file::StateFile},
    files::{inode::Access, tree::Tree},
};

pub const FOLDER: &str = "locks";
/// Number of the tables that all files share.
const TABLES: u64 = 16;
/// Most locks of one session in one table.
pub const MAX_LOCKS: usize = 512;

pub struct Locks {
    folder: File,
    pub on_host: HostLocks,
}

/// A checked request for a lock.
pub struct LockRequest<'a> {
    lock: &'a Lock,
    entry: GrantedLock,
}

impl<'a> LockRequest<'a> {
    pub fn new(holder: &SessionRef, file: FileId, lock: &'a Lock) -> io::Result<Self> {
        let kind = LockKind::try_from(lock.kind).map_err(|_| Errno::INVAL)?;
        let (start, end) = if lock.is_flock {
            (0, END_OF_FILE)
        } else {
            (lock.start, lock.end.min(END_OF_FILE))
        };
        if start > end {
            return Err(Errno::INVAL.into());
        }

        let key = LockKey {
            file,
            is_flock: lock.is_flock,
            owner: lock.owner,
            holder: holder.clone(),
        };
        let entry = GrantedLock {
            key,
            is_exclusive: kind == LockKind::Exclusive,
            start,
            end,
            pid: lock.pid,
        };
        Ok(Self { lock, entry })
    }

    fn is_blocked_by(&self, held: &GrantedLock) -> bool {
        held.conflicts_with(&self.entry)
            || (self.lock.claims_shared_memory() && self.meets_other_client(held))
    }

    fn meets_other_client(&self, held: &GrantedLock) -> bool {
        held.meets(&self.entry) && held.key.holder != self.entry.key.holder
    }

    /// Like SQLite, LMDB uses a file as shared memory. Other programs also lock a first byte, so the file's name must fit.
    fn opens_lmdb(&self, tree: &Tree) -> io::Result<bool> {
        if self.entry.end != 0 {
            return Ok(false);
        }
        let located = tree.locate(self.entry.key.file, Access::Inspect)?;
        Ok(located.is_some_and(|file| *file.name == *b"lock.mdb" || file.name.ends_with(b"-lock")))
    }
}

impl Locks {
    pub fn open(own: &File) -> io::Result<Self> {
        Ok(Self {
            folder: beneath::ensure_folder(own, FOLDER, Mode::RWXU)?,
            on_host: HostLocks::default(),
        })
    }

    fn table_of(&self, lock: &GrantedLock) -> io::Result<StateFile> {
        StateFile::lock(&self.folder, &(lock.key.file % TABLES).to_string())
    }

    /// Takes or releases a lock. Fails with `EAGAIN` if another one is in the way.
    pub fn set(
        &self,
        tree: &Tree,
        sessions: &Registry,
        request: &LockRequest<'_>,
    ) -> io::Result<()> {
        let mut file = self.table_of(&request.entry)?;
        let before: Vec<GrantedLock> = file.read()?;

        let mut table = before.clone();
        let result = self.apply(tree, sessions, &mut table, request);
        if result.is_err() {
            table.clone_from(&before);
            // As in Linux. Otherwise two owners that both want to convert a shared lock would wait for ever.
            if request.lock.is_flock {
                ranges::release(&mut table, &request.entry);
            }
        }

        if table != before {
            file.write(&table)?;
        }
        if !table.iter().any(|held| held.key == request.entry.key) {
            self.on_host.release(&request.entry.key);
        }
        result
    }

    fn apply(
        &self,
        tree: &Tree,
        sessions: &Registry,
        table: &mut Vec<GrantedLock>,
        request: &LockRequest<'_>,
    ) -> io::Result<()> {
        let LockRequest { lock, entry } = request;
        if lock.kind() == LockKind::Unlock {
            ranges::release(table, entry);
        } else if living_conflict(sessions, table, |held| request.is_blocked_by(held))?.is_some() {
            return Err(Errno::AGAIN.into());
        } else if request.opens_lmdb(tree)?
            && living_conflict(sessions, table, |held| request.meets_other_client(held))?.is_some()
        {
            // With `EAGAIN`, LMDB would wait without a limit.
            return Err(Errno::BUSY.into());
        } else {
            ranges::acquire(table, entry);
        }

        if table
            .iter()
            .filter(|held| held.key.holder == entry.key.holder)
            .count()
            > MAX_LOCKS
        {
            return Err(Errno::NOLCK.into());
        }
        if tree.is_host_folder() && table.iter().any(|held| held.key == entry.key) {
            self.on_host.set(tree, &entry.key, lock)?;
        }
        Ok(())
    }

    /// Returns a lock that is in the way.
    pub fn test(
        &self,
        tree: &Tree,
        sessions: &Registry,
        request: &LockRequest<'_>,
    ) -> io::Result<Option<Lock>> {
        let LockRequest { lock, entry } = request;
        let mut table = self.table_of(entry)?.read()?;
        match living_conflict(sessions, &mut table, |held| request.is_blocked_by(held))? {
            Some(held) => Ok(Some(Lock {
                owner: 0,
                kind: if held.is_exclusive {
                    LockKind::Exclusive
                } else {
                    LockKind::Shared
                }
                .into(),
                start: held.start,
                end: held.end,
                pid: if held.key.holder == entry.key.holder {
                    held.pid
                } else {
                    0
                },
                is_flock: lock.is_flock,
            })),
            None if tree.is_host_folder() && !lock.is_flock => {
                self.on_host.conflict(tree, &entry.key, lock)
            }
            None => Ok(None),
        }
    }

    /// Removes the locks of sessions that end. Returns the holder of each removed lock.
    pub fn release_where(
        &self,
        has_ended: &dyn Fn(&SessionRef) -> bool,
    ) -> io::Result<Vec<SessionRef>> {
        let mut holders = Vec::new();
        for name in beneath::own_names(&self.folder)? {
            let mut file = StateFile::lock(&self.folder, &name)?;
            let mut table: Vec<GrantedLock> = file.read()?;
            let length = table.len();
            holders.extend(
                table
                    .extract_if(.., |held| has_ended(&held.key.holder))
                    .map(|held| held.key.holder),
            );
            if table.len() != length {
                file.write(&table)?;
            }
        }
        Ok(holders)
    }
}

/// Drops the locks of ended sessions that it comes across.
fn living_conflict(
    sessions: &Registry,
    table: &mut Vec<GrantedLock>,
    is_in_the_way: impl Fn(&GrantedLock) -> bool,
) -> io::Result<Option<GrantedLock>> {
    while let Some(conflict) = table.iter().find(|held| is_in_the_way(held)).cloned() {
        if sessions.is_alive(&conflict.key.holder)? {
            return Ok(Some(conflict));
        }
        table.retain(|held| held.key.holder != conflict.key.holder);
    }
    Ok(None)
}
