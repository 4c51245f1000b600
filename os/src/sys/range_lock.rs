//! Locks on ranges of a file that belong to an open file, not to a process. They conflict with POSIX locks.

use std::{fs::File, io, os::fd::AsRawFd as _};

/// The last byte of a lock that has no end.
const END_OF_FILE: u64 = i64::MAX as u64;

/// A lock on the bytes `start..=end`.
#[derive(Clone, Copy, Debug)]
pub struct RangeLock {
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub kind: i32,
    pub start: u64,
    pub end: u64,
}

impl RangeLock {
    /// Takes or releases the lock. Fails with `EAGAIN` if another lock is in the way.
    pub fn set(self, file: &File) -> io::Result<()> {
        self.call(file, libc::F_OFD_SETLK).map(drop)
    }

    /// Returns a lock that is in the way.
    pub fn conflict(self, file: &File) -> io::Result<Option<Self>> {
        let found = self.call(file, libc::F_OFD_GETLK)?;
        let kind = i32::from(found.l_type);
        let start = found.l_start as u64;
        let end = match found.l_len {
            0 => END_OF_FILE,
            length => start + length as u64 - 1,
        };
        Ok((kind != libc::F_UNLCK).then_some(Self { kind, start, end }))
    }

    fn call(self, file: &File, command: libc::c_int) -> io::Result<libc::flock> {
        let length = match self.end {
            END_OF_FILE.. => 0,
            end => end.saturating_sub(self.start) + 1,
        };
        let mut lock = libc::flock {
            l_type: self.kind as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: self.start as i64,
            l_len: length as i64,
            l_pid: 0,
        };
        // SAFETY: both commands access only `lock`, which outlives the call.
        if unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(lock)
    }
}
