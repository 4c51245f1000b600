//! Lists a tree for the sender: [`Walk`]. Called by [`super::read`].

use std::{
    fs::File,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::Path,
    rc::Rc,
};

use rustix::{
    fs::{AtFlags, Dir, FileType, OFlags, Stat, fstatfs, readlinkat, statat},
    io::Errno,
};

use super::{CopyError, NAMED, Piece, PieceKind, TreeEnd, check, no_follow, part, shown};

/// Maximum number of names that are read from a folder and sorted at a time.
const NAMES: usize = 1024;
/// Types of file systems that report wrong file sizes: proc, sysfs, cgroup2, debugfs, tracefs,
/// securityfs.
const GENERATED: [u32; 6] = [
    0x9fa0,
    0x6265_6572,
    0x6367_7270,
    0x6462_6720,
    0x7472_6163,
    0x7363_6673,
];

/// A file that was found.
pub(super) enum FoundFile {
    Open(File),
    /// A file to open: its folder and its name.
    In(Rc<OwnedFd>, Vec<u8>),
}

impl FoundFile {
    /// Opens the file. Returns `None` if there is no longer a regular file of this name.
    pub fn open(self) -> Result<Option<File>, Errno> {
        let (folder, name) = match self {
            Self::Open(file) => return Ok(Some(file)),
            Self::In(folder, name) => (folder, name),
        };
        match no_follow::open(&*folder, &name, OFlags::RDONLY) {
            Ok(file) => {
                let stat = rustix::fs::fstat(&file)?;
                let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
                Ok(is_file.then(|| file.into()))
            }
            Err(Errno::NOENT | Errno::LOOP | Errno::NXIO) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// A folder that is being listed.
struct Level {
    folder: Rc<OwnedFd>,
    entries: Dir,
    names: std::vec::IntoIter<Vec<u8>>,
}

impl Level {
    fn new(folder: OwnedFd) -> Result<Self, Errno> {
        Ok(Self {
            entries: Dir::read_from(&folder)?,
            folder: Rc::new(folder),
            names: Vec::new().into_iter(),
        })
    }

    /// Returns the next name. Names are sorted within each batch of [`NAMES`], so that memory use
    /// does not depend on the folder's size.
    fn next_name(&mut self) -> Result<Option<Vec<u8>>, Errno> {
        loop {
            if let Some(name) = self.names.next() {
                return Ok(Some(name));
            }
            let mut names = Vec::new();
            while names.len() < NAMES
                && let Some(entry) = self.entries.read()
            {
                let name = entry?.file_name().to_bytes().to_vec();
                // Partial files of other copies do not belong to the tree.
                if name != b"." && name != b".." && !part::is_part(&name) {
                    names.push(name);
                }
            }
            if names.is_empty() {
                return Ok(None);
            }
            names.sort_unstable();
            self.names = names.into_iter();
        }
    }
}

/// Iterates over a tree, beginning with its root.
pub(super) struct Walk {
    root: Vec<u8>,
    first: Option<File>,
    levels: Vec<Level>,
    path: Vec<Vec<u8>>,
    /// Entries that cannot be copied, such as devices.
    pub left_out: TreeEnd,
}

impl Walk {
    /// Starts at a file or folder. Follows a link at `root`, but no link inside the tree.
    pub fn new(root: &Path) -> Result<Self, CopyError> {
        let bytes = root.as_os_str().as_bytes();
        let metadata = std::fs::metadata(root).map_err(|error| CopyError::io(bytes, error))?;
        if !metadata.is_file() && !metadata.is_dir() {
            let problem = "this is neither a file nor a directory and cannot be copied";
            return Err(CopyError::at(bytes, problem));
        }
        let first = File::open(root).map_err(|error| CopyError::io(bytes, error))?;
        Ok(Self {
            root: bytes.to_vec(),
            first: Some(first),
            levels: Vec::new(),
            path: Vec::new(),
            left_out: TreeEnd::default(),
        })
    }

    /// Returns the full path of an entry for display.
    pub fn shown(&self, path: &[Vec<u8>]) -> Vec<u8> {
        shown(&self.root, path)
    }

    /// Returns the next entry, and for a file its source.
    pub fn next(&mut self) -> Result<Option<(Piece, Option<FoundFile>)>, CopyError> {
        if let Some(first) = self.first.take() {
            return self.begin(first).map(Some);
        }
        while let Some(level) = self.levels.last_mut() {
            let next = level.next_name();
            let folder = Rc::clone(&level.folder);
            let next = next.map_err(|error| CopyError::io(self.shown(&self.path), error))?;
            let Some(name) = next else {
                self.levels.pop();
                self.path.pop();
                continue;
            };
            self.path.push(name.clone());
            let found = self.describe(&folder, &name);
            let found = match found {
                // The entry was deleted since its name was read.
                Err(Errno::NOENT) => None,
                Err(error) => return Err(CopyError::io(self.shown(&self.path), error)),
                Ok(found) => found,
            };
            let Some((piece, source)) = found else {
                self.path.pop();
                continue;
            };
            if let Err(malformed) = check::piece(&piece) {
                return Err(CopyError::at(self.shown(&self.path), malformed));
            }
            // A folder stays in `path` while its content is listed.
            if piece.kind != i32::from(PieceKind::Folder) {
                self.path.pop();
            }
            return Ok(Some((piece, source)));
        }
        Ok(None)
    }

    fn begin(&mut self, first: File) -> Result<(Piece, Option<FoundFile>), CopyError> {
        let root = self.root.clone();
        let failed = |error: Errno| CopyError::io(&root, error);
        let stat = rustix::fs::fstat(&first).map_err(failed)?;
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
            let piece = self.piece(PieceKind::Folder, &stat);
            self.levels.push(Level::new(first.into()).map_err(failed)?);
            return Ok((piece, None));
        }
        let mut piece = self.piece(PieceKind::File, &stat);
        piece.bytes = size(&stat, || fstatfs(&first).map(|fs| fs.f_type as u32));
        Ok((piece, Some(FoundFile::Open(first))))
    }

    fn piece(&self, kind: PieceKind, stat: &Stat) -> Piece {
        Piece {
            path: self.path.clone(),
            kind: kind.into(),
            mode: permissions(stat),
            modified_ns: modified_ns(stat),
            bytes: None,
            target: Vec::new(),
            stored_bytes: (kind == PieceKind::File).then(|| stored(stat)),
        }
    }

    /// Describes an entry and opens it if it is a folder. Returns `None` for an entry that cannot
    /// be copied.
    fn describe(
        &mut self,
        folder: &Rc<OwnedFd>,
        name: &[u8],
    ) -> Result<Option<(Piece, Option<FoundFile>)>, Errno> {
        let stat = statat(&**folder, name, AtFlags::SYMLINK_NOFOLLOW)?;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => {
                let mut piece = self.piece(PieceKind::File, &stat);
                piece.bytes = size(&stat, || fstatfs(&**folder).map(|fs| fs.f_type as u32));
                let file = FoundFile::In(Rc::clone(folder), name.to_vec());
                Ok(Some((piece, Some(file))))
            }
            FileType::Directory => {
                let piece = self.piece(PieceKind::Folder, &stat);
                // `check::piece` rejects trees that are too deep. This also limits the number of
                // open folders.
                let inner = no_follow::open(&**folder, name, OFlags::RDONLY | OFlags::DIRECTORY)?;
                self.levels.push(Level::new(inner)?);
                Ok(Some((piece, None)))
            }
            FileType::Symlink => {
                let target = readlinkat(&**folder, name, Vec::new())?;
                let mut piece = self.piece(PieceKind::Link, &stat);
                piece.mode = 0o777;
                piece.target = target.into_bytes();
                Ok(Some((piece, None)))
            }
            _ => {
                self.left_out.left_out += 1;
                if self.left_out.paths.len() < NAMED {
                    self.left_out.paths.push(self.path.join(&b'/'));
                }
                Ok(None)
            }
        }
    }
}

/// Returns the permission bits.
#[allow(clippy::useless_conversion, reason = "a mode has 16 bits on macOS")]
pub(super) fn permissions(stat: &Stat) -> u32 {
    u32::from(stat.st_mode) & 0o7777
}

/// Returns the modification time in nanoseconds since the epoch.
pub(super) fn modified_ns(stat: &Stat) -> i64 {
    let nanoseconds = i64::try_from(stat.st_mtime_nsec).unwrap_or_default();
    stat.st_mtime
        .saturating_mul(1_000_000_000)
        .saturating_add(nanoseconds)
}

/// Returns the disk space that a file uses, in bytes.
fn stored(stat: &Stat) -> u64 {
    // The unit of `st_blocks`, independent of the file system's block size.
    const BLOCK: u64 = 512;
    u64::try_from(stat.st_blocks)
        .unwrap_or_default()
        .saturating_mul(BLOCK)
}

/// Returns the size of a file in bytes, or `None` if the reported size is unreliable. Files that
/// the kernel generates use no blocks, and many report size 0.
fn size(stat: &Stat, file_system: impl FnOnce() -> Result<u32, Errno>) -> Option<u64> {
    let bytes = u64::try_from(stat.st_size).unwrap_or_default();
    let may_be_made_up = stat.st_blocks == 0;
    if may_be_made_up && (bytes == 0 || file_system().is_ok_and(|kind| GENERATED.contains(&kind))) {
        return None;
    }
    Some(bytes)
}
