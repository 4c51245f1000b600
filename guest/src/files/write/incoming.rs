//! Writes the content of one file: first into a partial file, which gets its final name once it is
//! complete. A small file that replaces nothing is written under its name at once, with half as many system calls.

use std::{
    fs::File,
    io::{self, Seek as _, SeekFrom, Write as _},
};

use rustix::{
    fs::{AtFlags, Gid, Mode, OFlags, RawMode, Uid, fchmod, fchown, futimens, renameat, unlinkat},
    io::Errno,
};

use super::place::{Place, times};
use crate::files::{Content, CopyError, no_follow, part};

/// A file whose content the receiver asked for.
pub(super) struct Incoming {
    pub(super) place: Place,
    /// The name of the partial file.
    pub(super) part: Vec<u8>,
    pub(super) mode: u32,
    /// The owner of the file that this one replaces.
    pub(super) owner: Option<(Uid, Gid)>,
    pub(super) modified_ns: i64,
    /// The open partial file and the current offset in it. `None` until the first content arrives.
    pub(super) open: Option<(File, u64)>,
}

impl Incoming {
    pub(super) fn write(&mut self, content: &Content) -> Result<(), CopyError> {
        let is_whole = self.open.is_none() && content.offset == 0 && content.last;
        if is_whole && self.owner.is_none() && self.create(&content.bytes)? {
            return Ok(());
        }

        let (file, offset) = match self.open.take() {
            Some(open) => open,
            None => (self.open_part(content.offset)?, content.offset),
        };

        let written = self.write_to(&file, offset, content);
        self.open = Some((file, content.offset + content.bytes.len() as u64));
        written.map_err(|error| CopyError::io(&self.place.path, error))
    }

    /// Creates the file with all of its content. Returns false if the name is taken.
    fn create(&self, content: &[u8]) -> Result<bool, CopyError> {
        let Place { folder, name, .. } = &self.place;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let mut file = match no_follow::open(&**folder, name, flags) {
            Err(Errno::EXIST) => return Ok(false),
            created => File::from(created.map_err(|error| self.place.failed(error))?),
        };

        let written = file
            .write_all(content)
            .and_then(|()| self.set_attributes(&file));
        // In a volume, only close(2) reports a failed write.
        if let Err(error) = written.and_then(|()| Ok(nix::unistd::close(file)?)) {
            let _the_error_matters_more = unlinkat(&**folder, &name[..], AtFlags::empty());
            return Err(CopyError::io(&self.place.path, error));
        }
        Ok(true)
    }

    fn set_attributes(&self, file: &File) -> io::Result<()> {
        if let Some((uid, gid)) = self.owner {
            let _needs_root = fchown(file, Some(uid), Some(gid));
        }
        fchmod(file, Mode::from_raw_mode(self.mode as RawMode))?;
        Ok(futimens(file, &times(self.modified_ns))?)
    }

    /// `file` stands at `offset`.
    fn write_to(&self, mut file: &File, offset: u64, content: &Content) -> io::Result<()> {
        if content.offset > offset {
            // Extend the file first: no write follows a hole at the end of a file.
            file.set_len(content.offset)?;
            file.seek(SeekFrom::Start(content.offset))?;
        }
        file.write_all(&content.bytes)?;
        if !content.last {
            return Ok(());
        }

        self.set_attributes(file)?;
        crate::volume::confirm_writes(file)?;

        let Place { folder, name, .. } = &self.place;
        Ok(renameat(&**folder, &self.part[..], &**folder, &name[..])?)
    }

    /// Opens the partial file for content that begins at `offset`.
    fn open_part(&self, offset: u64) -> Result<File, CopyError> {
        let Place { folder, path, .. } = &self.place;
        let opened = if offset == 0 {
            part::begin(&**folder, &self.part)
        } else {
            part::resume(&**folder, &self.part, offset)
        };

        opened.map_err(|error| match error {
            Errno::AGAIN => CopyError::at(path, "another copy is writing this file"),
            Errno::STALE => CopyError::at(
                path,
                "the partial file of an earlier copy was deleted or changed",
            ),
            error => self.place.failed(error),
        })
    }

    /// Removes the partial file, if it exists.
    pub(super) fn remove_part(&self) {
        // The partial file may not exist. If removing it fails, the error that caused the removal
        // is more important.
        let _gone = unlinkat(&*self.place.folder, &self.part[..], AtFlags::empty());
    }
}
