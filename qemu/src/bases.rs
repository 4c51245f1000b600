//! The files of guests' memory on a node: bases and memory layers. Both are in the folder `bases`.
//!
//! A base that comes from [shared memory](crate::shared_memory) is not on disk at first. Its name is a link to the
//! descriptor of a *keeper*: a process that only keeps the file open, so that the snapshot survives the agent and the
//! VM. [`Saving`] replaces the link by a copy on disk, and the keeper ends.
//!
//! While the VM runs, its forks map the shared memory and not the copy, so that they share pages with it. Every reader
//! holds a shared lock on it (flock(2)), which lasts as long as a mapping does. The VM frees pages of its shared memory
//! only while it has the exclusive lock. Nobody reads the copy meanwhile, so it need not stay in the page cache.

use std::{
    collections::BTreeMap,
    fs::{self, File, Permissions, TryLockError},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, fchown, symlink},
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering},
    },
};

use os::{
    failpoint,
    files::remove_if_there,
    process::Process,
    sys::{
        spawn::{FIRST_FD, Spawn},
        write_back::write_back,
    },
};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, open};

use crate::{
    layout::{self, Layout},
    memory_map::MemoryMap,
    names::{BaseName, StreamName},
    page_set::{PageSet, split},
    shared_memory::{self, SharedMemory},
    sparse, starter_base, stream,
};

/// The keeper's program. `$0` is the path of the link.
const KEEP: &str = r#"while [ -L "$0" ]; do sleep 1; done"#;
/// Pages that [`Saving`] copies per step: 4 MiB.
const STEP_PAGES: u32 = 1024;

/// The files of guests' memory on a node.
#[derive(Debug, Clone)]
pub struct Bases {
    layout: Layout,
    /// The sealed memory of running VMs, by the name of its base.
    sealed: Arc<Mutex<BTreeMap<BaseName, Weak<SharedMemory>>>>,
}

impl Bases {
    /// Opens the folder. Removes links whose keepers have ended, since their process ids may be used again.
    pub fn open(layout: Layout) -> io::Result<Self> {
        for entry in fs::read_dir(layout.bases())? {
            let entry = entry?;
            let Some(keeper) = keeper_of(&entry.path()) else {
                continue;
            };
            let ending = [entry.file_name().as_encoded_bytes(), b"\0"].concat();
            if !fs::read(keeper.join("cmdline")).is_ok_and(|command| command.ends_with(&ending)) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(Self {
            layout,
            sealed: Arc::default(),
        })
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Opens a file for reading.
    pub fn read(&self, name: &BaseName) -> io::Result<File> {
        {
            let sealed = self.sealed.lock();
            if let Some(memory) = sealed.get(name).and_then(Weak::upgrade) {
                let file = memory.reader()?;
                if lock_for_reading(&file)? {
                    return Ok(file);
                }
            }
        }
        let path = self.layout.base(name);
        if self.is_in_memory(name)
            && let Ok(file) = File::open(&path)
        {
            // No page is freed while the link exists, so the lock came in time if it still does. Only a QEMU process
            // that is controlled by its guest could refuse it.
            lock_for_reading(&file)?;
            if self.is_in_memory(name) {
                return Ok(file);
            }
        }
        File::open(path)
    }

    /// Opens the files of a map, in its order.
    pub fn read_all(&self, map: &MemoryMap) -> io::Result<Vec<File>> {
        map.files()
            .iter()
            .map(|name| {
                self.read(name).map_err(|error| {
                    io::Error::new(error.kind(), format!("{}: {error}", layout::base(name)))
                })
            })
            .collect()
    }

    /// Whether a base is only in shared memory, and not on disk yet.
    pub fn is_in_memory(&self, name: &BaseName) -> bool {
        keeper_of(&self.layout.base(name)).is_some()
    }

    /// Makes shared memory the base `name`. Must be called within the async runtime.
    pub(crate) fn keep(&self, name: &BaseName, memory: &Arc<SharedMemory>) -> io::Result<()> {
        let path = self.layout.base(name);
        // The keeper ends if there is no link.
        link(&path, "/proc/0/fd/0")?;

        let output = File::options().write(true).open("/dev/null")?;
        let keeper = Process::start(Spawn {
            directory: self.layout.root().to_owned(),
            fds: vec![memory.reader()?.into()],
            ..Spawn::new("/bin/sh", &["-c", KEEP, &layout::base(name)], output)
        })?;
        let target = format!("/proc/{}/fd/{FIRST_FD}", keeper.id().pid);
        tokio::spawn(async move { keeper.wait().await });
        link(&path, &target)?;

        let mut sealed = self.sealed.lock();
        sealed.retain(|_, memory| memory.strong_count() > 0);
        sealed.insert(name.clone(), Arc::downgrade(memory));
        Ok(())
    }

    /// Removes the copy of a base from the page cache, if forks map the sealed memory of its VM instead. The copy is read
    /// again when that memory is no longer offered.
    pub fn evict_unused_copy(&self, name: &BaseName) -> io::Result<()> {
        let Some(memory) = self.sealed.lock().get(name).and_then(Weak::upgrade) else {
            return Ok(());
        };

        // Without forks, the VM may be the build of a template, which ends before the first fork.
        match memory.try_lock() {
            Ok(()) => memory.unlock(),
            Err(TryLockError::WouldBlock) => memory.evict_copy(self.layout.base(name)),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Frees pages of a VM's sealed memory. From now on, new readers of the base `name` get its copy on disk. Returns
    /// false and frees nothing while there is no such copy, or while earlier readers are left.
    pub(crate) fn free_shared(
        &self,
        name: &BaseName,
        memory: &SharedMemory,
        runs: &[Range<u32>],
    ) -> io::Result<bool> {
        if self.is_in_memory(name) {
            return Ok(false);
        }
        self.sealed.lock().remove(name);
        memory.read_copy_ahead();
        match memory.try_lock() {
            Ok(()) => memory.punch(runs).and(memory.unlock()).map(|()| true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Frees all pages of a file on disk except `needed`. Does nothing to a file that is not on disk yet, or to the
    /// [base of a starter](starter_base).
    pub fn trim(&self, name: &BaseName, needed: &PageSet) -> io::Result<()> {
        let path = self.layout.base(name);
        if starter_base::has_mark(name) || !fs::symlink_metadata(&path)?.is_file() {
            return Ok(());
        }
        let file = File::options().write(true).open(path)?;
        let mut unneeded = PageSet::default();
        unneeded.extend(&sparse::data(&file, 0..sparse::length(&file)?)?);
        unneeded.subtract(needed);
        for run in unneeded.runs() {
            sparse::punch(&file, &[run]).or_else(sparse::if_unsupported)?;
            failpoint::reached("trim.punched");
        }
        Ok(())
    }

    /// Reads the memory map at the end of a stream. `None` if the snapshot is flat.
    pub fn map_of(&self, stream: &StreamName) -> io::Result<Option<MemoryMap>> {
        let file = File::open(self.layout.stream(stream))?;
        let mut footer = [0; stream::FOOTER];
        let Some(end) = file.metadata()?.len().checked_sub(footer.len() as u64) else {
            return Ok(None);
        };
        file.read_exact_at(&mut footer, end)?;
        let Some(length) = stream::map_length(&footer) else {
            return Ok(None);
        };
        let start = end
            .checked_sub(length.into())
            .ok_or(io::ErrorKind::InvalidData)?;
        let mut text = vec![0; length as usize];
        file.read_exact_at(&mut text, start)?;
        let map = String::from_utf8_lossy(&text).parse();
        map.map(Some)
            .map_err(|bad| io::Error::new(io::ErrorKind::InvalidData, bad))
    }

    /// Creates a file without a name, which disappears unless [`Self::give_name`] is called.
    pub(crate) fn unnamed(&self, bytes: u64, lineage: Option<u32>) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = File::from(open(self.layout.bases(), flags, Mode::empty())?);
        file.set_len(bytes)?;
        fchown(&file, None, lineage)?;
        file.set_permissions(Permissions::from_mode(0o640))?;
        Ok(file)
    }

    /// Gives a file from [`Self::unnamed`] its name. Replaces what has that name.
    pub(crate) fn give_name(&self, file: &File, name: &BaseName) -> io::Result<()> {
        replace(&self.layout.base(name), |new| {
            Ok(linkat(
                CWD,
                shared_memory::path(file),
                CWD,
                new,
                AtFlags::SYMLINK_FOLLOW,
            )?)
        })
    }
}

/// The folder in `/proc` of the keeper to which `path` is a link. `None` if it is no such link.
fn keeper_of(path: &Path) -> Option<PathBuf> {
    let target = fs::read_link(path).ok()?;
    let descriptors = target
        .parent()
        .filter(|folder| folder.starts_with("/proc") && folder.ends_with("fd"))?;
    descriptors.parent().map(Path::to_owned)
}

/// Returns false if somebody has the exclusive lock.
fn lock_for_reading(file: &File) -> io::Result<bool> {
    match file.try_lock_shared() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn link(path: &Path, target: &str) -> io::Result<()> {
    replace(path, |new| symlink(target, new))
}

/// Replaces `path` in one step by what `create` makes. An agent that starts removes what is left over.
fn replace(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let new = path.with_extension("new.part");
    remove_if_there(&new)?;
    create(&new)?;
    fs::rename(new, path)
}

/// A base that is being copied from shared memory to disk.
#[derive(Debug)]
pub struct Saving {
    path: PathBuf,
    from: File,
    to: File,
    /// Path of the copy until it is complete.
    part: PathBuf,
    /// In descending order.
    left: Vec<Range<u32>>,
}

impl Saving {
    /// Begins the copy, and takes its disk space at once. The base must be [in memory](Bases::is_in_memory).
    pub fn begin(bases: &Bases, name: &BaseName) -> io::Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let from = bases.read(name)?;
        let about = from.metadata()?;
        let data = sparse::data(&from, 0..sparse::length(&from)?)?;
        let mut left: Vec<_> = split(&data, STEP_PAGES).collect();
        left.reverse();

        let path = bases.layout.base(name);
        let part = path.with_extension(format!("{}.part", COUNT.fetch_add(1, Ordering::Relaxed)));
        let saving = Self {
            to: File::create(&part)?,
            path,
            from,
            part,
            left,
        };
        saving.to.set_len(about.len())?;
        layout::share(&saving.part, Some(about.gid()))?;
        sparse::reserve(&saving.to, &data)?;
        Ok(saving)
    }

    /// Copies the next piece. Returns true once the copy is on disk and has replaced the link.
    pub fn step(&mut self) -> io::Result<bool> {
        if let Some(piece) = self.left.pop() {
            let at = sparse::bytes(piece.start);
            let length = sparse::bytes(piece.end - piece.start);
            sparse::copy(&self.from, &self.to, std::slice::from_ref(&piece))?;
            write_back(&self.to, at as i64, length as i64)?;
            return Ok(false);
        }

        failpoint::write("secure.base-copied")?;
        // Huge pages contain zeros, for which space was reserved in vain.
        sparse::punch(
            &self.to,
            &sparse::holes(&self.to, 0..sparse::length(&self.to)?)?,
        )
        .or_else(sparse::if_unsupported)?;
        self.to.sync_data()?;
        fs::rename(&self.part, &self.path)?;
        failpoint::reached("secure.base-named");
        Ok(true)
    }
}

impl Drop for Saving {
    fn drop(&mut self) {
        if let Err(error) = remove_if_there(&self.part) {
            tracing::warn!(%error, path = %self.part.display(), "cannot remove a partial file");
        }
    }
}
