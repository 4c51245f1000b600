//! Writes the content of one file: first into a partial file, which gets its final name once it is
//! complete.

use std::{
    fs::File,
    io::{Seek as _, SeekFrom, Write as _},
    os::fd::OwnedFd,
    rc::Rc,
};

use rustix::{
    fs::{AtFlags, Gid, Mode, RawMode, Uid, fchmod, fchown, futimens, renameat, unlinkat},
    io::Errno,
};

use super::place::times;
use crate::files::{Content, CopyError, Have, part};

/// A file whose content the receiver asked for.
pub(super) struct Incoming {
    pub(super) folder: Rc<OwnedFd>,
    pub(super) name: Vec<u8>,
    pub(super) part: Vec<u8>,
    /// The path for display.
    pub(super) path: Vec<u8>,
    pub(super) bytes: Option<u64>,
    pub(super) mode: u32,
    /// The owner of the file that this one replaces.
    pub(super) owner: Option<(Uid, Gid)>,
    pub(super) modified_ns: i64,
    pub(super) have: Option<Have>,
    /// The open partial file and the current offset in it. `None` until the first content arrives.
    pub(super) open: Option<(File, u64)>,
}

impl Incoming {
    /// Writes a chunk of content. Returns the number of bytes that were already there, and the size
    /// of the hole before this chunk.
    pub(super) fn write(&mut self, content: Content) -> Result<(u64, u64), CopyError> {
        let begins = self.open.is_none();
        let spared = if begins { content.offset } else { 0 };
        let (file, at) = match &mut self.open {
            Some(open) => open,
            None => {
                let file = self.open_part(content.offset)?;
                self.open.insert((file, content.offset))
            }
        };

        let hole = content.offset.checked_sub(*at);
        let Some(hole) = hole.filter(|hole| *hole == 0 || self.bytes.is_some()) else {
            return Err(CopyError::unsound("the content of a file is out of order"));
        };
        let end = content.offset + content.bytes.len() as u64;
        if self.bytes.is_some_and(|bytes| end > bytes) {
            return Err(CopyError::unsound("a file is longer than announced"));
        }
        if content.bytes.is_empty() && !content.last && !begins {
            return Err(CopyError::unsound("a chunk of content is empty"));
        }

        let written = match hole {
            0 => Ok(()),
            // Extend the file first: no write follows a hole at the end of a file.
            _ => file
                .seek(SeekFrom::Start(content.offset))
                .and_then(|_| file.set_len(content.offset)),
        };
        written
            .and_then(|()| file.write_all(&content.bytes))
            .map_err(|error| CopyError::io(&self.path, error))?;
        *at = end;

        if content.last {
            if self.bytes.is_some_and(|bytes| end != bytes) {
                return Err(CopyError::unsound("a file is shorter than announced"));
            }
            if let Some((uid, gid)) = self.owner {
                let _needs_root = fchown(&*file, Some(uid), Some(gid));
            }
            fchmod(&*file, Mode::from_raw_mode(self.mode as RawMode))
                .and_then(|()| futimens(&*file, &times(self.modified_ns)))
                .and_then(|()| crate::volume::confirm_writes(&*file))
                .and_then(|()| {
                    renameat(&*self.folder, &self.part[..], &*self.folder, &self.name[..])
                })
                .map_err(|error| CopyError::io(&self.path, error))?;
        }
        Ok((spared, hole))
    }

    /// Opens the partial file for content that begins at `offset`.
    fn open_part(&self, offset: u64) -> Result<File, CopyError> {
        let opened = if offset == 0 {
            part::begin(&*self.folder, &self.part)
        } else if self.have.is_some_and(|have| have.bytes == offset) {
            part::resume(&*self.folder, &self.part, offset)
        } else {
            return Err(CopyError::unsound(
                "the content of a file begins at a wrong offset",
            ));
        };

        opened.map_err(|error| match error {
            Errno::AGAIN => CopyError::at(&self.path, "another copy is writing this file"),
            Errno::STALE => CopyError::at(
                &self.path,
                "the partial file of an earlier copy was deleted or changed",
            ),
            error => CopyError::io(&self.path, error),
        })
    }

    /// Removes the partial file, if it exists.
    pub(super) fn remove_part(&self) {
        // The partial file may not exist. If removing it fails, the error that caused the removal
        // is more important.
        let _gone = unlinkat(&*self.folder, &self.part[..], AtFlags::empty());
    }
}
