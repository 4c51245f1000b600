//! A temporary folder for long work, through which other threads watch and stop the work.

use std::{
    env,
    fs::File,
    io::{self, Read, Write as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use tempfile::TempDir;

/// Disk space that is left to other programs, in bytes.
const RESERVE: u64 = 64 << 20;
/// Bytes that are copied between two checks of the free space.
const PIECE: u64 = 16 << 20;

/// The folder. It is deleted when this is dropped.
#[derive(Debug)]
pub struct Scratch {
    folder: TempDir,
    files: AtomicU64,
    done: AtomicU64,
    is_stopped: AtomicBool,
}

impl Scratch {
    /// Creates a folder in `$TMPDIR`, or in `/var/tmp`, because `/tmp` is often in memory.
    pub fn new() -> io::Result<Self> {
        let parent = env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
        let folder = tempfile::Builder::new()
            .prefix("fpagent.")
            .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
            .tempdir_in(parent)?;
        Ok(Self {
            folder,
            files: AtomicU64::new(0),
            done: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
        })
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Creates a file for reading and writing. Its name is a number.
    pub fn create(&self) -> io::Result<(File, PathBuf)> {
        let number = self.files.fetch_add(1, Relaxed);
        let path = self.folder().join(number.to_string());
        Ok((File::create_new(&path)?, path))
    }

    /// Copies `content` into a new file. Returns its path and size.
    pub(crate) fn store(&self, content: &mut dyn Read) -> io::Result<(PathBuf, u64)> {
        let (mut file, path) = self.create()?;
        let mut size = 0;
        loop {
            self.check_room(0)?;
            let copied = io::copy(&mut content.take(PIECE), &mut file)?;
            self.advance(copied)?;
            size += copied;
            if copied < PIECE {
                return Ok((path, size));
            }
        }
    }

    /// Appends to a file of this folder, unless the disk is nearly full.
    pub fn append(&self, mut file: &File, bytes: &[u8]) -> io::Result<()> {
        self.check_room(bytes.len() as u64)?;
        file.write_all(bytes)?;
        self.advance(bytes.len() as u64)
    }

    /// Fails unless the folder has room for `bytes` more.
    pub(crate) fn check_room(&self, bytes: u64) -> io::Result<()> {
        let space = rustix::fs::statvfs(self.folder())?;
        let free = space.f_bavail * space.f_frsize;
        let needed = bytes.saturating_add(RESERVE);
        if needed <= free {
            return Ok(());
        }
        let problem = format!(
            "{} has {} of free space, and at least {} are needed; free some, or set TMPDIR to a directory on a larger disk",
            self.folder().parent().unwrap_or(self.folder()).display(),
            units::show_size(free),
            units::show_size(needed),
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, problem))
    }

    /// Counts processed bytes. Fails after [`Scratch::stop`].
    pub(crate) fn advance(&self, bytes: u64) -> io::Result<()> {
        self.done.fetch_add(bytes, Relaxed);
        if self.is_stopped.load(Relaxed) {
            Err(io::Error::other("the work was stopped"))
        } else {
            Ok(())
        }
    }

    /// The bytes that were processed so far.
    pub fn done(&self) -> u64 {
        self.done.load(Relaxed)
    }

    /// Makes all work in this folder fail soon.
    pub fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }
}
