//! Stores a small value in a file that is overwritten in place. Two slots are written in turn, so an interrupted write
//! leaves the previous value intact. Used by [`super::sled`] for the log's mark.
//!
//! A slot contains the length of a frame (two bytes) and the frame (see [`frame`]), whose index counts the writes. It
//! fits into one sector, and each slot has its own page. A write therefore never touches the other slot, and never
//! changes the size or the blocks of the file.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::Path,
};

use super::{LogError, frame};

/// Distance between the slots in bytes.
const APART: usize = 4096;

/// Largest size of a slot in bytes. Disks write this much atomically.
const SECTOR: usize = 512;

/// The open file.
pub(super) struct Slots {
    file: File,
    /// Number of writes so far.
    count: u64,
}

impl Slots {
    /// Creates the file with an empty value. The file is on the device when this returns; the caller must sync the
    /// folder to make its name durable.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub(super) fn create(path: &Path) -> std::io::Result<()> {
        let mut content = vec![0; 2 * APART];
        let slot = slot(0, b"").unwrap_or_default();
        content[..slot.len()].copy_from_slice(&slot);
        fs::write(path, content)?;
        File::open(path)?.sync_all()
    }

    /// Opens the file and returns the last written value.
    ///
    /// # Errors
    ///
    /// `Damaged` if the file is missing or has no valid slot. An interrupted write damages only one slot.
    pub(super) fn open(path: &Path) -> Result<(Self, Vec<u8>), LogError> {
        let damaged = |what: &str| LogError::Damaged(format!("{} {what}", path.display()));
        let opened = File::options().read(true).write(true).open(path);
        let file = match opened {
            Ok(file) => file,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                return Err(damaged("is missing"));
            }
            Err(e) => return Err(LogError::io("opened", e)),
        };

        let content = fs::read(path).map_err(|e| LogError::io("read", e))?;
        let slots = content.chunks(APART).take(2);
        let newest = slots.filter_map(value).max_by_key(|(count, _)| *count);
        match newest {
            Some((count, value)) => Ok((Self { file, count }, value)),
            None => Err(damaged("holds nothing that was written there")),
        }
    }

    /// Writes a value. It is on the device when this returns.
    ///
    /// # Errors
    ///
    /// If the value is too large or could not be written. After a failed write the file contains either the old or the
    /// new value.
    pub(super) fn write(&mut self, value: &[u8]) -> std::io::Result<()> {
        let count = self.count + 1;
        let slot = slot(count, value).ok_or(std::io::ErrorKind::InvalidInput)?;
        let at = count % 2 * APART as u64;
        self.file.write_all_at(&slot, at)?;
        rustix::fs::fdatasync(&self.file)?;
        self.count = count;
        Ok(())
    }
}

/// Encodes the slot for write number `count`. Returns `None` if the value is too large.
fn slot(count: u64, value: &[u8]) -> Option<Vec<u8>> {
    let frame = frame::frame(count, value);
    let length = u16::try_from(frame.len()).ok()?;
    let mut slot = length.to_be_bytes().to_vec();
    slot.extend_from_slice(&frame);
    (slot.len() <= SECTOR).then(|| {
        slot.resize(SECTOR, 0);
        slot
    })
}

/// Decodes a slot. Returns the number of the write and the value if the slot is intact.
fn value(slot: &[u8]) -> Option<(u64, Vec<u8>)> {
    let (length, rest) = slot.split_first_chunk()?;
    let frame = rest.get(..usize::from(u16::from_be_bytes(*length)))?;
    let count = u64::from_be_bytes(*frame.get(1..)?.first_chunk()?);
    let value = frame::unframe(count, frame).ok()?;
    Some((count, value.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file that was written three times, and its content.
    fn written() -> (tempfile::TempDir, std::path::PathBuf, Vec<u8>) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        Slots::create(&path).unwrap();
        let (mut slots, value) = Slots::open(&path).unwrap();
        assert_eq!(value, b"");
        for value in [b"one", b"two", b"end"] {
            slots.write(value).unwrap();
        }
        assert!(slots.write(&[0; SECTOR]).is_err(), "the value is too large");
        let content = fs::read(&path).unwrap();
        (dir, path, content)
    }

    #[test]
    fn the_newest_whole_value_counts() {
        let (_dir, path, content) = written();
        assert_eq!(content.len(), 2 * APART);
        let reopened = |content: &[u8]| {
            fs::write(&path, content).unwrap();
            Slots::open(&path).map(|(_, value)| value)
        };
        assert_eq!(reopened(&content).unwrap(), b"end");
        // Interrupt the next write at every byte.
        Slots::open(&path).unwrap().0.write(b"next").unwrap();
        let next = fs::read(&path).unwrap();
        for cut in 0..SECTOR {
            let mut torn = content.clone();
            torn[..cut].copy_from_slice(&next[..cut]);
            let value = reopened(&torn).unwrap();
            assert!(value == b"end" || value == b"next", "cut at {cut}");
        }
        // With any byte of the newest slot changed, the previous value counts.
        let length = slot(3, b"end")
            .unwrap()
            .iter()
            .rposition(|b| *b != 0)
            .unwrap()
            + 1;
        for at in 0..length {
            let mut bad = content.clone();
            bad[APART + at] ^= 1;
            assert_eq!(reopened(&bad).unwrap(), b"two", "byte {at}");
        }
    }

    #[test]
    fn a_file_that_is_lost_or_holds_nothing_is_damaged() {
        let (_dir, path, content) = written();
        for bad in [vec![0; content.len()], Vec::new(), vec![0xff; 5000]] {
            fs::write(&path, bad).unwrap();
            assert!(matches!(Slots::open(&path), Err(LogError::Damaged(_))));
        }
        fs::remove_file(&path).unwrap();
        assert!(matches!(Slots::open(&path), Err(LogError::Damaged(_))));
    }
}
