//! Writes the content of one file: first into a partial file, which gets its final name once it is
//! complete.

use std::{
    fs::File,
    io::{self, Seek as _, SeekFrom, Write as _},
};

use rustix::{
    fs::{AtFlags, Gid, Mode, RawMode, Uid, fchmod, fchown, futimens, renameat, unlinkat},
    io::Errno,
};

use super::place::{Place, times};
use crate::files::{Content, CopyError, part};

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
        let (file, offset) = match self.open.take() {
            Some(open) => open,
            None => (self.open_part(content.offset)?, content.offset),
        };

        let written = self.write_to(&file, offset, content);
        self.open = Some((file, content.offset + content.bytes.len() as u64));
        written.map_err(|error| CopyError::io(&self.place.path, error))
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

        if let Some((uid, gid)) = self.owner {
            let _needs_root = fchown(file, Some(uid), Some(gid));
        }
        fchmod(file, Mode::from_raw_mode(self.mode as RawMode))?;
        futimens(file, &times(self.modified_ns))?;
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
            error => CopyError::io(path, error),
        })
    }

    /// Removes the partial file, if it exists.
    pub(super) fn remove_part(&self) {
        // The partial file may not exist. If removing it fails, the error that caused the removal
        // is more important.
        let _gone = unlinkat(&*self.place.folder, &self.part[..], AtFlags::empty());
    }
}
