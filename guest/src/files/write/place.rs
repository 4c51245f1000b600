//! Operations on one name in an open folder. They never follow a link.

use std::{cell::RefCell, os::fd::OwnedFd, rc::Rc};

use rustix::{
    fs::{
        AtFlags, FileType, Mode, OFlags, RawMode, Stat, Timespec, Timestamps, UTIME_OMIT, fchmod,
        fstatvfs, futimens, mkdirat, readlinkat, renameat, statat, symlinkat, unlinkat, utimensat,
    },
    io::Errno,
};

use super::case::{self, Names};
use crate::files::{CopyError, Have, Piece, no_follow, part, walk::modified_ns};

/// Free disk space is checked before a transfer of at least this many bytes. For a smaller one, a
/// failed write reports a full disk soon enough.
const MIN_CHECKED: u64 = 1 << 20;

/// A name in an open folder.
pub(super) struct Place {
    pub(super) folder: Rc<OwnedFd>,
    pub(super) name: Vec<u8>,
    /// The path for display.
    pub(super) path: Vec<u8>,
    /// An earlier name of this copy in the folder that differs only in case.
    pub(super) twin: Option<String>,
    /// True if this copy has created the folder, so that the name is most likely free.
    pub(super) is_in_new_folder: bool,
}

impl Place {
    pub(super) fn failed(&self, error: Errno) -> CopyError {
        let lacks_inodes =
            || fstatvfs(&*self.folder).is_ok_and(|disk| disk.f_files > 0 && disk.f_ffree == 0);
        if error == Errno::NOSPC && lacks_inodes() {
            let problem = "its disk has no inodes left: it cannot hold a larger number of files";
            return CopyError::at(&self.path, problem);
        }
        CopyError::io(&self.path, error)
    }

    /// Fails if the file system would take this name for an earlier one of the copy.
    pub(super) fn check_case(&self) -> Result<(), CopyError> {
        let Some(twin) = &self.twin else {
            return Ok(());
        };
        if !case::is_ignored_in(&self.folder).map_err(|error| self.failed(error))? {
            return Ok(());
        }
        let problem = format!(
            "this file system ignores case, so this would replace {twin:?}: copy one of them by itself"
        );
        Err(CopyError::at(&self.path, problem))
    }

    /// Returns the attributes of the existing file or link of this name, or `None` if there is
    /// none.
    ///
    /// # Errors
    /// Fails if the existing entry is of a type that is not replaced, such as a folder.
    pub(super) fn existing_entry(&self) -> Result<Option<Stat>, CopyError> {
        let stat = match statat(&*self.folder, &self.name[..], AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            Err(Errno::NOENT) => return Ok(None),
            Err(error) => return Err(self.failed(error)),
        };
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile | FileType::Symlink => Ok(Some(stat)),
            FileType::Directory => Err(CopyError::at(
                &self.path,
                "this is a directory and cannot be replaced by a file or link",
            )),
            _ => Err(CopyError::at(
                &self.path,
                "this is a device, pipe or socket and is not replaced",
            )),
        }
    }

    /// Returns the digest of the existing file `there`, if it may equal `piece` and can be read.
    pub(super) fn digest_if_alike(&self, there: &Stat, piece: &Piece) -> Option<Vec<u8>> {
        let bytes = u64::try_from(there.st_size).ok()?;
        if !piece.may_equal(bytes, modified_ns(there)) {
            return None;
        }
        let file = no_follow::open(&*self.folder, &self.name, OFlags::RDONLY).ok()?;
        part::digest(&file.into(), bytes).ok()
    }

    /// Returns an error if the disk has too little free space for the file.
    pub(super) fn check_space(&self, piece: &Piece, have: Option<Have>) -> Result<(), CopyError> {
        let bytes = piece.bytes.unwrap_or_default();
        let stored = piece.stored_bytes.unwrap_or(bytes).min(bytes);
        let more = stored.saturating_sub(have.map_or(0, |have| have.bytes));
        if more < MIN_CHECKED {
            return Ok(());
        }

        let disk = fstatvfs(&*self.folder).map_err(|error| self.failed(error))?;
        // Root may also use the blocks that the file system reserves for root.
        let free = if rustix::process::geteuid().is_root() {
            disk.f_bfree
        } else {
            disk.f_bavail
        };
        let free = free.saturating_mul(disk.f_frsize);
        if more <= free {
            return Ok(());
        }

        let problem = format!(
            "no space is left on its disk: the file needs {} MiB, and {} MiB are free",
            (more >> 20).max(1),
            free >> 20
        );
        Err(CopyError::at(&self.path, problem))
    }

    /// Opens the folder of this name. Creates the folder if it does not exist.
    pub(super) fn enter_folder(&self, piece: &Piece) -> Result<Folder, CopyError> {
        // Keep the folder accessible to its owner until its content is complete.
        let open_mode = Mode::from_raw_mode((piece.mode | 0o700) as RawMode);
        let is_new = match mkdirat(&*self.folder, &self.name[..], open_mode) {
            Ok(()) => true,
            Err(Errno::EXIST) => false,
            Err(error) => return Err(self.failed(error)),
        };
        let folder = no_follow::open(
            &*self.folder,
            &self.name,
            OFlags::RDONLY | OFlags::DIRECTORY,
        );
        let folder = folder.map_err(|error| match error {
            Errno::NOTDIR | Errno::LOOP => CopyError::at(
                &self.path,
                "this is not a directory and cannot be replaced by one",
            ),
            error => self.failed(error),
        })?;
        if is_new {
            // `mkdirat` applied the umask. Set the mode here, so that it is also correct if the
            // copy is interrupted.
            fchmod(&folder, open_mode).map_err(|error| self.failed(error))?;
        }
        Ok(Folder {
            path: self.path.clone(),
            folder: Rc::new(folder),
            final_attributes: Some((piece.mode, piece.modified_ns)),
            is_new,
            names: RefCell::default(),
        })
    }

    fn set_link_time(&self, name: &[u8], modified_ns: i64) -> Result<(), Errno> {
        let times = times(modified_ns);
        utimensat(&*self.folder, name, &times, AtFlags::SYMLINK_NOFOLLOW)
    }

    /// Creates a symbolic link, or keeps an existing one with the same target.
    pub(super) fn create_link(&self, piece: &Piece) -> Result<(), CopyError> {
        if let Some(there) = self.existing_entry()?
            && FileType::from_raw_mode(there.st_mode) == FileType::Symlink
            && readlinkat(&*self.folder, &self.name[..], Vec::new())
                .is_ok_and(|target| target.to_bytes() == piece.target)
        {
            // A link that belongs to another user keeps its modification time.
            let _as_it_is = self.set_link_time(&self.name, piece.modified_ns);
            return Ok(());
        }

        let part = part::part_name(&self.name);
        let make = || symlinkat(&piece.target[..], &*self.folder, &part[..]);
        let made = match make() {
            Err(Errno::EXIST) => {
                unlinkat(&*self.folder, &part[..], AtFlags::empty()).and_then(|()| make())
            }
            other => other,
        };
        made.and_then(|()| self.set_link_time(&part, piece.modified_ns))
            .and_then(|()| renameat(&*self.folder, &part[..], &*self.folder, &self.name[..]))
            .map_err(|error| self.failed(error))
    }
}

/// An open folder of the tree.
pub(super) struct Folder {
    /// The path for display.
    pub(super) path: Vec<u8>,
    pub(super) folder: Rc<OwnedFd>,
    /// Mode and modification time to set once the folder's content is complete. `None` leaves the
    /// folder unchanged.
    pub(super) final_attributes: Option<(u32, i64)>,
    /// Whether this copy created the folder.
    pub(super) is_new: bool,
    pub(super) names: RefCell<Names>,
}

impl Folder {
    /// Sets the final mode and modification time.
    pub(super) fn close(&self) -> Result<(), CopyError> {
        let Some((mode, modified_ns)) = self.final_attributes else {
            return Ok(());
        };
        if !self.is_new {
            // An existing folder may belong to another user. Its attributes then stay unchanged.
            let _unchanged = futimens(&*self.folder, &times(modified_ns));
            return Ok(());
        }

        fchmod(&*self.folder, Mode::from_raw_mode(mode as RawMode))
            .and_then(|()| futimens(&*self.folder, &times(modified_ns)))
            .map_err(|error| CopyError::io(&self.path, error))
    }
}

/// Returns the timestamps that set the modification time and keep the access time.
pub(super) fn times(modified_ns: i64) -> Timestamps {
    Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT as _,
        },
        last_modification: Timespec {
            tv_sec: modified_ns.div_euclid(1_000_000_000),
            tv_nsec: modified_ns.rem_euclid(1_000_000_000) as _,
        },
    }
}
