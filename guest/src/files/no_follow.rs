//! Opens a name in a directory that another user may change meanwhile. The name may have become a link, which is not
//! followed, or a pipe, whose other end is not awaited.

use std::os::fd::{AsFd, OwnedFd};

use rustix::{
    fs::{Mode, OFlags, openat},
    io::Errno,
};

/// Fails with `ELOOP` or `ENOTDIR` for a link. A file that this creates is private to its owner.
pub fn open(directory: impl AsFd, name: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    openat(directory, name, flags, Mode::RUSR | Mode::WUSR)
}
