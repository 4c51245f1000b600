//! Writes a file to disk in small pieces, so that other `fsync` calls on the same file system are not blocked until the
//! whole file is written. Flushing 1 GiB at once delays the `fdatasync` of another file by 118 ms.

use std::{fs::File, io, path::Path};

use crate::sys::write_back::write_back;

/// Bytes written per step. A disk needs a few milliseconds for them.
pub const PIECE: i64 = 4 << 20;

/// A file that is being written to disk.
#[derive(Debug)]
pub struct WriteBack {
    file: File,
    size: i64,
    at: i64,
}

impl WriteBack {
    /// Opens the file. The file must not change any more.
    pub fn begin(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let size = i64::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        Ok(Self { file, size, at: 0 })
    }

    /// Writes the next piece. Returns `true` once the whole file is on disk.
    pub fn step(&mut self) -> io::Result<bool> {
        if self.at < self.size {
            write_back(&self.file, self.at, PIECE)?;
            self.at += PIECE;
            return Ok(false);
        }
        // All data is written. This flushes the file's size and extents.
        self.file.sync_data()?;
        Ok(true)
    }
}

/// Writes the entries of a directory to disk.
pub fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_file_is_written_piece_by_piece() {
        let mut file = tempfile::NamedTempFile::new_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        file.write_all(&vec![1; 2 * PIECE as usize + 1]).unwrap();
        let mut back = WriteBack::begin(file.path()).unwrap();
        let mut pieces = 0;
        while !back.step().unwrap() {
            pieces += 1;
        }
        assert_eq!(pieces, 3);
    }
}
