//! Finds holes in files, so that they are skipped instead of sent. Called by [`super::read`].

use std::{fs::File, io};

use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

/// Finds the data regions of an open file.
pub(super) struct Extents {
    /// Shares its file position with the descriptor that is read.
    file: File,
    /// End of the current data region.
    end: u64,
}

impl Extents {
    /// Creates the search for a file that is about to be read.
    pub fn of(file: &File) -> io::Result<Self> {
        Ok(Self {
            file: file.try_clone()?,
            end: 0,
        })
    }

    /// Moves the file position to the next data at or after `offset` and returns that position.
    /// `bytes` is the size announced for the file; the result is `bytes` if only a hole is left. On
    /// a file system without holes, all of the file is data.
    pub fn next(&mut self, offset: u64, bytes: u64) -> io::Result<u64> {
        if offset < self.end || offset >= bytes {
            return Ok(offset);
        }
        let start = match seek(&self.file, SeekFrom::Data(offset)) {
            Ok(start) => start.min(bytes),
            Err(Errno::NXIO) if self.file.metadata()?.len() >= bytes => bytes,
            // Either the file became shorter, which the next read detects, or the file system
            // cannot report holes.
            Err(_) => offset,
        };
        self.end = if start == bytes {
            bytes
        } else {
            seek(&self.file, SeekFrom::Hole(start)).unwrap_or(bytes)
        };
        seek(&self.file, SeekFrom::Start(start))?;
        Ok(start)
    }
}
