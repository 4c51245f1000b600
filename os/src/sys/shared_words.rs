//! A few atomic numbers in memory that several processes map.

use std::{
    io,
    os::fd::{BorrowedFd, OwnedFd},
    ptr,
    sync::atomic::AtomicU64,
};

use rustix::{
    fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstat, ftruncate, memfd_create},
    mm::{MapFlags, ProtFlags, mmap, munmap},
};

/// A mapping of `COUNT` numbers. Each process that has the file can write any value to them, and can do no other harm.
#[derive(Debug)]
pub struct SharedWords<const COUNT: usize>(*mut [AtomicU64; COUNT]);

// SAFETY: the mapping belongs to no thread, and is only accessed through atomics.
unsafe impl<const COUNT: usize> Send for SharedWords<COUNT> {}
// SAFETY: as for `Send`.
unsafe impl<const COUNT: usize> Sync for SharedWords<COUNT> {}

impl<const COUNT: usize> SharedWords<COUNT> {
    const BYTES: usize = size_of::<[AtomicU64; COUNT]>();

    /// Creates a file of zeros for [`map`](Self::map). `name` only appears in `/proc`.
    pub fn create_file(name: &str) -> io::Result<OwnedFd> {
        let file = memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        ftruncate(&file, Self::BYTES as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok(file)
    }

    /// Maps a file of [`create_file`](Self::create_file), and refuses any other.
    pub fn map(file: BorrowedFd<'_>) -> io::Result<Self> {
        // An access beyond the end of the file would kill the process.
        let cannot_shrink = fcntl_get_seals(file)?.contains(SealFlags::SHRINK);
        if !cannot_shrink || fstat(file)?.st_size != Self::BYTES as i64 {
            return Err(io::Error::other("the shared file has the wrong kind"));
        }

        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses an unused address.
        let start = unsafe {
            mmap(
                ptr::null_mut(),
                Self::BYTES,
                access,
                MapFlags::SHARED,
                file,
                0,
            )
        }?;
        Ok(Self(start.cast()))
    }

    pub fn get(&self) -> &[AtomicU64; COUNT] {
        // SAFETY: the mapping is aligned, is backed by the file, and lives as long as `self`. All bytes are valid atomics.
        unsafe { &*self.0 }
    }
}

impl<const COUNT: usize> Drop for SharedWords<COUNT> {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and no reference to it outlives `self`.
        let _cannot_fail = unsafe { munmap(self.0.cast(), Self::BYTES) };
    }
}
