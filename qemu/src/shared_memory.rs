//! Memory of booted guests that becomes their first base without a copy.
//!
//! Such a guest runs on a shared mapping of a file in a tmpfs. Its first capture *seals* the file: QEMU maps it
//! privately from then on, and so do the forks. [`crate::bases`] then writes it to disk.

use std::{
    fs::File,
    io,
    num::NonZeroU64,
    ops::{Deref, Range},
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::fs::{MetadataExt as _, fchown},
    },
    path::{Path, PathBuf},
    thread,
};

use os::process::Process;
use parking_lot::Mutex;
use rustix::{
    fs::{Advice, Mode, OFlags, fadvise, fchmod, fstatfs, openat},
    io::Errno,
    mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount,
        fsopen,
    },
    process::{PidfdGetfdFlags, geteuid, pidfd_getfd},
};

use crate::{breaks::Breaks, preload, sparse};

/// A tmpfs with huge pages, which `memfd_create` and `/dev/shm` do not have by default. It is mounted nowhere, and ends
/// when the last of its files is closed.
#[derive(Debug)]
pub struct Tmpfs(OwnedFd);

impl Tmpfs {
    /// Creates the file system. Needs `CAP_SYS_ADMIN`, and `CAP_SYS_PTRACE` to reach the files later.
    pub fn new() -> io::Result<Self> {
        if !os::privileges::Privilege::SysPtrace.is_held() {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the agent lacks CAP_SYS_PTRACE",
            ));
        }

        let options = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        // No limit: admission limits the memory of guests.
        fsconfig_set_string(&options, "size", "0")?;
        match fsconfig_set_string(&options, "huge", "advise") {
            // A kernel that refuses this has no huge pages for anonymous memory either.
            Ok(()) | Err(Errno::INVAL) => {}
            Err(error) => return Err(error.into()),
        }
        fsconfig_create(&options)?;
        let mount = fsmount(
            &options,
            FsMountFlags::FSMOUNT_CLOEXEC,
            MountAttrFlags::MOUNT_ATTR_NOEXEC,
        )?;
        Ok(Self(mount))
    }

    /// Creates the memory of a guest. `lineage` is the group that may open the file for reading.
    pub fn create(&self, bytes: u64, lineage: Option<u32>) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = File::from(openat(&self.0, ".", flags, Mode::empty())?);
        file.set_len(bytes)?;
        fchown(&file, None, lineage)?;
        fchmod(&file, Mode::RUSR | Mode::WUSR | Mode::RGRP)?;
        Ok(file)
    }
}

/// The shared memory of one guest, open for reading. Without a writer in the agent, the kernel can confirm that the
/// sealed memory has none at all.
#[derive(Debug)]
pub struct SharedMemory {
    file: File,
    /// The path of its copy on disk, while that is kept out of the page cache.
    evicted_copy: Mutex<Option<PathBuf>>,
}

impl SharedMemory {
    /// Opens the shared memory of a process. The process is untrusted, so this checks that the file is one of the
    /// agent's, with the size `bytes`.
    pub fn of(process: &Process, bytes: u64) -> io::Result<Self> {
        let gone = || io::Error::other("the QEMU process does not have its shared memory");
        let number = preload::shared_descriptor(process.id().pid)?.ok_or_else(gone)?;
        let theirs = File::from(pidfd_getfd(
            process.pidfd(),
            number,
            PidfdGetfdFlags::empty(),
        )?);
        let about = theirs.metadata()?;
        let is_ours = about.is_file() && about.nlink() == 0 && about.uid() == geteuid().as_raw();
        if !is_ours || about.len() != bytes || fstatfs(&theirs)?.f_type != libc::TMPFS_MAGIC {
            return Err(gone());
        }
        Ok(Self {
            file: File::open(path(&theirs))?,
            evicted_copy: Mutex::default(),
        })
    }

    /// Frees pages.
    pub fn punch(&self, runs: &[Range<u32>]) -> io::Result<()> {
        sparse::punch(&File::options().write(true).open(path(&self.file))?, runs)
    }

    /// Opens the file again, for reading only.
    pub fn reader(&self) -> io::Result<File> {
        File::open(path(&self.file))
    }

    /// Removes the file `copy` from the page cache, until this memory is dropped or [`Self::read_copy_ahead`] is called.
    pub(crate) fn evict_copy(&self, copy: PathBuf) -> io::Result<()> {
        const STEP_BYTES: u64 = 8 << 20;

        let file = File::open(&copy)?;
        let breaks = Breaks::begin();
        for offset in (0..file.metadata()?.len()).step_by(STEP_BYTES as usize) {
            breaks.take_if_due()?;
            fadvise(&file, offset, NonZeroU64::new(STEP_BYTES), Advice::DontNeed)?;
        }
        *self.evicted_copy.lock() = Some(copy);
        Ok(())
    }

    /// Brings an evicted copy back in the background, because new forks will map it.
    pub(crate) fn read_copy_ahead(&self) {
        let Some(copy) = self.evicted_copy.lock().take() else {
            return;
        };
        // Without a thread, or if the copy was deleted, forks read what they need.
        drop(thread::Builder::new().spawn(move || read_data(&copy)));
    }
}

/// Reads a file without its holes.
fn read_data(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    let data = sparse::data(&file, 0..sparse::length(&file)?)?;
    sparse::read(&file, &data, |_, _| {
        // A snapshot that is deleted with its VM needs no more.
        if path.exists() {
            Ok(())
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    })
}

impl Deref for SharedMemory {
    type Target = File;

    fn deref(&self) -> &File {
        &self.file
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        self.read_copy_ahead();

        // Closing the last descriptor frees the memory, which must not block the async runtime. If there is no
        // descriptor or thread for that, the file is closed here.
        if let Ok(last) = self.file.try_clone()
            && let Ok(nothing) = File::open("/dev/null")
        {
            self.file = nothing;
            drop(thread::Builder::new().spawn(move || drop(last)));
        }
    }
}

/// A path by which this process can open or link an open file.
pub(crate) fn path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}
