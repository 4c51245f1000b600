//! Repeats the locks of guests as real locks in a host folder, so that guests and host programs exclude each other.

use std::{collections::HashMap, fs::File, io};

use guest::volume::{Lock, LockKind};
use os::sys::range_lock::RangeLock;
use parking_lot::Mutex;
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use super::ranges::{LockKey, SessionRef};
use crate::files::{inode::Access, search::find, tree::Tree};

/// The file through which each owner holds its locks.
#[derive(Default)]
pub struct HostLocks(Mutex<HashMap<LockKey, File>>);

impl HostLocks {
    /// Takes or releases a lock. Fails with `EAGAIN` if a host program's lock is in the way.
    pub fn set(&self, tree: &Tree, key: &LockKey, lock: &Lock) -> io::Result<()> {
        if !key.is_flock {
            // A shared lock on a range may become exclusive, which needs a file that is open for writing.
            return self.set_with(tree, key, lock, Access::Write);
        }

        // Only NFS needs write access for an exclusive `flock`. That access keeps the host from executing the file.
        match self.set_with(tree, key, lock, Access::Read) {
            Err(error) if error.raw_os_error() == Some(libc::EBADF) => {
                // As in Linux, a conversion first gives up the shared lock.
                self.release(key);
                self.set_with(tree, key, lock, Access::Write)
            }
            other => other,
        }
    }

    /// Opens the file with `access`, unless the owner has it open already.
    fn set_with(&self, tree: &Tree, key: &LockKey, lock: &Lock, access: Access) -> io::Result<()> {
        let mut files = self.0.lock();
        if let Some(file) = files.get(key) {
            return set(file, lock);
        }
        if let Some(file) = open(tree, key, access)? {
            set(&file, lock)?;
            files.insert(key.clone(), file);
        }
        Ok(())
    }

    pub fn conflict(&self, tree: &Tree, key: &LockKey, lock: &Lock) -> io::Result<Option<Lock>> {
        let inode = find(tree, key.file, Access::Read)?;
        let conflict = range(lock).conflict(self.0.lock().get(key).unwrap_or(&inode.file))?;
        Ok(conflict.map(|RangeLock { kind, start, end }| Lock {
            kind,
            start,
            end,
            ..Lock::default()
        }))
    }

    pub fn release(&self, key: &LockKey) {
        self.0.lock().remove(key);
    }

    pub fn release_all(&self, holder: &SessionRef) {
        self.0.lock().retain(|key, _| key.holder != *holder);
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// Returns `None` for a file without a name, which cannot be opened again.
fn open(tree: &Tree, key: &LockKey, access: Access) -> io::Result<Option<File>> {
    if key.file == guest::volume::ROOT {
        return Ok(tree.open_known(key.file, Access::Read)?.map(|top| top.file));
    }
    let located = tree
        .locate(key.file, access)
        .or_else(|_| tree.locate(key.file, Access::Read))?;
    Ok(located.map(|located| located.inode.file))
}

fn range(lock: &Lock) -> RangeLock {
    RangeLock {
        kind: lock.kind,
        start: lock.start,
        end: lock.end,
    }
}

fn set(file: &File, lock: &Lock) -> io::Result<()> {
    if !lock.is_flock {
        return range(lock).set(file);
    }
    let operation = match lock.kind() {
        LockKind::Shared => FlockOperation::NonBlockingLockShared,
        LockKind::Exclusive => FlockOperation::NonBlockingLockExclusive,
        LockKind::Unlock => FlockOperation::Unlock,
    };
    flock(file, operation).map_err(Errno::into)
}
