//! A small value in a file, which the threads and servers of a volume read and replace under a lock.
//!
//! The file begins with the offset and the length of the value. A new value is written beside the old one, and then the
//! header is changed. So neither a kill nor a full disk leaves half a value.

use std::{fs::File, io, os::unix::fs::FileExt as _};

use rustix::{
    fs::OFlags,
    rand::{GetRandomFlags, getrandom},
};
use serde::{Serialize, de::DeserializeOwned};

use super::beneath;

const HEADER_BYTES: u32 = 8;

/// Holds the lock until it is dropped. On NFS, the lock also brings the host's cache up to date.
pub struct StateFile {
    file: File,
    offset: u32,
    length: u32,
}

impl StateFile {
    /// Waits for the lock. Creates the file if it is missing.
    pub fn lock(folder: &File, name: &str) -> io::Result<Self> {
        Self::lock_file(beneath::open(folder, name, OFlags::RDWR | OFlags::CREATE)?)
    }

    pub fn lock_existing(folder: &File, name: &str) -> io::Result<Option<Self>> {
        let file = beneath::if_present(beneath::open(folder, name, OFlags::RDWR))?;
        file.map(Self::lock_file).transpose()
    }

    fn lock_file(file: File) -> io::Result<Self> {
        file.lock()?;

        let mut header = [[0; 4]; 2];
        file.read_at(header.as_flattened_mut(), 0)?;
        let [offset, length] = header.map(u32::from_le_bytes);
        Ok(Self {
            file,
            offset,
            length,
        })
    }

    /// Returns the default if nothing was written yet.
    pub fn read<T: DeserializeOwned + Default>(&self) -> io::Result<T> {
        if self.length == 0 {
            return Ok(T::default());
        }
        let mut bytes = vec![0; self.length as usize];
        self.file.read_exact_at(&mut bytes, self.offset.into())?;
        bincode::deserialize(&bytes).map_err(io::Error::other)
    }

    pub fn write(&mut self, value: &impl Serialize) -> io::Result<()> {
        let bytes = bincode::serialize(value).map_err(io::Error::other)?;
        let length = bytes.len() as u32;
        let fits_in_front = self.length == 0 || HEADER_BYTES + length <= self.offset;
        let offset = if fits_in_front {
            HEADER_BYTES
        } else {
            self.offset + self.length
        };

        self.file.write_all_at(&bytes, offset.into())?;
        if (offset + length) as usize > os::PAGE {
            // A network file system sends pages in any order, and this host may fail between two.
            os::sys::write_back::flush(&self.file)?;
        }
        self.file
            .write_all_at([offset, length].map(u32::to_le_bytes).as_flattened(), 0)?;
        self.offset = offset;
        self.length = length;
        // A network file system would report a failed write only when the file is closed.
        os::sys::write_back::flush(&self.file)
    }

    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

/// Returns a number that no other server chooses. It is not 0, and is valid as an offset in a file.
pub fn unique_number() -> io::Result<u64> {
    let mut bytes = [0; 8];
    getrandom(&mut bytes, GetRandomFlags::empty())?;
    Ok((u64::from_le_bytes(bytes) >> 2) + 1)
}
