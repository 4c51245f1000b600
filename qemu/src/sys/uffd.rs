//! Userfaultfds in asynchronous write-protect mode. The preloaded library opens one in each QEMU process; this module
//! takes it from there and registers guest memory with it. It also opens userfaultfds for the agent itself, to test
//! what the kernel supports.

use std::{
    io,
    ops::Range,
    os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
};

use super::descriptors;

/// `struct uffdio_register` of linux/userfaultfd.h.
#[repr(C)]
struct Register {
    start: u64,
    len: u64,
    mode: u64,
    ioctls: u64,
}

/// `_IOWR(0xAA, 0x00, struct uffdio_register)`.
const UFFDIO_REGISTER: libc::c_ulong =
    (3 << 30) | ((size_of::<Register>() as libc::c_ulong) << 16) | (0xAA << 8);
const MODE_WP: u64 = 1 << 1;

/// `struct uffdio_api` of linux/userfaultfd.h.
#[repr(C)]
struct Api {
    api: u64,
    features: u64,
    ioctls: u64,
}

/// `_IOWR(0xAA, 0x3F, struct uffdio_api)`.
const UFFDIO_API: libc::c_ulong =
    (3 << 30) | ((size_of::<Api>() as libc::c_ulong) << 16) | (0xAA << 8) | 0x3F;
const FEATURE_WP_UNPOPULATED: u64 = 1 << 13;
const FEATURE_WP_ASYNC: u64 = 1 << 15;

/// Opens a userfaultfd for this process, in the same way as the preloaded library does in QEMU
/// (preload/write_tracking.c).
pub fn open() -> io::Result<OwnedFd> {
    // SAFETY: the call takes only flags, and returns a descriptor or -1.
    let fd = unsafe { libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
    let fd = unsafe { OwnedFd::from_raw_fd(fd as i32) };
    let mut arg = Api {
        api: 0xAA,
        features: FEATURE_WP_UNPOPULATED | FEATURE_WP_ASYNC,
        ioctls: 0,
    };
    // SAFETY: `arg` is a valid uffdio_api.
    if unsafe { libc::ioctl(fd.as_raw_fd(), UFFDIO_API, &mut arg) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(fd)
}

/// What the link of a userfaultfd in `/proc` reads.
pub const NAME: &str = "anon_inode:[userfaultfd]";

/// Duplicates the userfaultfd of process `pid` into this process. Returns `None` if the process has none.
pub fn find(pid: u32, pidfd: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    descriptors::find(pid, pidfd, NAME)
}

/// Registers `range` for write protection. Registering it again has no effect.
pub fn register(uffd: &OwnedFd, range: Range<u64>) -> io::Result<()> {
    let mut arg = Register {
        start: range.start,
        len: range.end - range.start,
        mode: MODE_WP,
        ioctls: 0,
    };
    // SAFETY: `arg` is a valid uffdio_register, and the call does not change our own address space.
    let result = unsafe { libc::ioctl(uffd.as_raw_fd(), UFFDIO_REGISTER, &mut arg) };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}
