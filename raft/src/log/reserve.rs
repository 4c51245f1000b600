//! Reserves disk space for the log beyond the end of its file, so that the log can still be written when other
//! processes have filled the disk. [`super::sled`] needs this because sled appends to its file and cannot continue
//! after a failed write.
//!
//! On copy-on-write file systems (btrfs, ZFS), reserved space is not guaranteed. If a file system cannot reserve space,
//! free space is checked instead.

use std::{fs::File, io, os::unix::fs::MetadataExt as _};

use parking_lot::Mutex;
use rustix::{
    fs::{FallocateFlags, fallocate, fstatvfs},
    io::Errno,
};

/// Size of the reserve in bytes while the disk has enough space. Suffices for about ten thousand changes of the
/// cluster.
const RESERVE: u64 = 32 << 20;

/// Bytes kept for writes that must always succeed: votes, and removals of purged records.
const LEAST: u64 = 4 << 20;

/// Upper bound for the bytes that sled writes for each byte of a record.
const AMPLIFICATION: u64 = 4;

/// The reserve of one file.
#[derive(Default)]
pub(super) struct Reserve(Mutex<Owned>);

#[derive(Default)]
struct Owned {
    /// Offset up to which the file has allocated blocks.
    until: u64,
    /// Allocated size of the file at the last reservation. If the file has less now, sled has truncated it, which freed
    /// all blocks beyond the end.
    space: u64,
}

impl Reserve {
    /// Renews the reserve if possible. Returns true if there is space for `bytes` more bytes of records.
    pub fn has_room(&self, file: &File, bytes: usize) -> io::Result<bool> {
        let needed = LEAST + AMPLIFICATION * bytes as u64;
        let mut owned = self.0.lock();
        let (end, space) = measure(file)?;
        if space < owned.space {
            owned.until = end;
        }
        let left = owned.until.saturating_sub(end);
        if left >= needed.max(RESERVE / 2) {
            return Ok(true);
        }

        let length = needed.max(RESERVE);
        match fallocate(file, FallocateFlags::KEEP_SIZE, end, length) {
            Ok(()) => {
                *owned = Owned {
                    until: end + length,
                    space: measure(file)?.1,
                };
                Ok(true)
            }
            Err(Errno::NOSPC | Errno::DQUOT) => Ok(left >= needed),
            Err(Errno::OPNOTSUPP) => {
                let disk = fstatvfs(file)?;
                Ok(disk.f_bavail.saturating_mul(disk.f_frsize) >= needed)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Frees the blocks that a file has allocated beyond its end.
pub(super) fn release(file: &File) -> io::Result<()> {
    file.set_len(file.metadata()?.len())
}

/// Returns the length of a file and its allocated size, in bytes.
fn measure(file: &File) -> io::Result<(u64, u64)> {
    let metadata = file.metadata()?;
    Ok((metadata.len(), metadata.blocks() * 512))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_file_owns_space_beyond_its_end_until_it_is_released_or_shortened() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[1; 10_000]).unwrap();
        let reserve = Reserve::default();
        assert!(reserve.has_room(&file, 100).unwrap());
        let (end, space) = measure(&file).unwrap();
        assert_eq!(end, 10_000);
        assert!(space >= RESERVE);
        // After a truncation by sled, the next write renews the reserve.
        file.set_len(5_000).unwrap();
        assert!(measure(&file).unwrap().1 < RESERVE);
        assert!(reserve.has_room(&file, 100).unwrap());
        assert!(measure(&file).unwrap().1 >= RESERVE);
        release(&file).unwrap();
        let (end, space) = measure(&file).unwrap();
        assert_eq!(end, 5_000);
        assert!(space < RESERVE);
    }

    #[test]
    fn a_large_record_has_as_much_as_it_needs() {
        let file = tempfile::tempfile().unwrap();
        assert!(
            Reserve::default()
                .has_room(&file, RESERVE as usize)
                .unwrap()
        );
        assert!(measure(&file).unwrap().1 >= AMPLIFICATION * RESERVE);
    }
}
