//! Checksums of a snapshot's files. Streams are checksummed while they are written and checked before they are loaded.
//! Bases and layers are checksummed once they are on disk and checked when they are used again after a reboot of the
//! host.
//!
//! The checksum is CRC-32 (IEEE). With the processor's carry-less multiplication it runs at memory speed. It detects
//! every burst error of up to 32 bits, and misses one in four billion other errors. It protects against failing disks
//! and memory, not against attackers: only the agent writes these files.

use std::{
    fs::File,
    io::{self, IoSlice},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Arc,
};

use os::PAGE;
use rustix::fs::{SeekFrom, seek};
use tokio::task::spawn_blocking;

use crate::{
    bases::Bases,
    device_state::DeviceState,
    memory_map::MemoryMap,
    names::{BaseName, StreamName},
    page_set::split,
    slirp_state, sparse,
    sys::vm_read::is_zero,
};

/// A CRC-32 checksum.
pub type Checksum = u32;

/// A stream and its expected checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamRef {
    pub name: StreamName,
    /// Expected checksum.
    pub checksum: Checksum,
    /// The base that has all of the memory if the stream has no memory map.
    pub base: BaseName,
}

/// Bytes of a sparse file that are read at once.
const CHUNK: usize = 1 << 20;
/// Bytes of a stream that are read at once. Reading is fastest if the buffer stays in the processor's cache.
const PART: usize = 64 << 10;

/// Returns the checksum of the concatenated parts.
pub fn of_parts(parts: &[IoSlice<'_>]) -> Checksum {
    let mut hasher = crc32fast::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize()
}

/// Returns the checksum of a whole file.
pub fn of_file(path: &Path) -> io::Result<Checksum> {
    of_open_file(&File::open(path)?)
}

/// Returns the checksum of an open file, from offset 0 to the end.
pub fn of_open_file(file: &File) -> io::Result<Checksum> {
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; PART];
    let mut at = 0;
    loop {
        match file.read_at(&mut buffer, at) {
            Ok(0) => return Ok(hasher.finalize()),
            Ok(read) => {
                hasher.update(&buffer[..read]);
                at += read as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Computes the checksum of a sparse file. The checksum covers the file's length, and the number and content of each
/// page that is not all zeros. Holes and pages of zeros give the same checksum, so the result does not depend on how a
/// file system stores the file. Holes are not read.
#[derive(Debug)]
pub struct Sparse {
    file: File,
    size: u64,
    at: u64,
    hasher: crc32fast::Hasher,
    buffer: Vec<u8>,
}

impl Sparse {
    /// Starts the computation.
    pub fn begin(file: File) -> io::Result<Self> {
        let size = file.metadata()?.len();
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&size.to_le_bytes());
        Ok(Self {
            file,
            size,
            at: 0,
            hasher,
            buffer: vec![0; CHUNK],
        })
    }

    /// Reads the next piece. Returns the checksum after the last piece.
    pub fn step(&mut self) -> io::Result<Option<Checksum>> {
        let data = if self.at < self.size {
            match seek(&self.file, SeekFrom::Data(self.at)) {
                Ok(data) => Some(data),
                Err(rustix::io::Errno::NXIO) => None,
                Err(error) => return Err(error.into()),
            }
        } else {
            None
        };
        let Some(data) = data else {
            return Ok(Some(self.hasher.clone().finalize()));
        };

        // Rounds down to a page: a file system may report data from any offset, but page numbers must not depend on
        // that.
        let from = data - data % PAGE as u64;
        let part = &mut self.buffer[..(self.size - from).min(CHUNK as u64) as usize];
        self.file.read_exact_at(part, from)?;
        for (page, bytes) in (from / PAGE as u64..).zip(part.chunks(PAGE)) {
            let zero = match bytes.len() {
                PAGE => is_zero(bytes),
                _ => bytes.iter().all(|byte| *byte == 0),
            };
            if !zero {
                self.hasher.update(&page.to_le_bytes());
                self.hasher.update(bytes);
            }
        }
        self.at = from + part.len() as u64;
        Ok(None)
    }
}

/// The checksums of all pages of a base or memory layer.
///
/// A snapshot's checksum of such a file covers only the pages that it uses, since others may be freed. It is the
/// exclusive or of their checksums, so it can be computed for many snapshots without reading the file again.
#[derive(Debug, Default)]
pub struct PageSums {
    /// By the number of their first page. Holes have no checksums, and pages of zeros have 0.
    chunks: Vec<(u32, Vec<Checksum>)>,
}

impl PageSums {
    /// Returns the pieces in which a file is read, in the order in which they must be added.
    pub fn pieces(file: &File) -> io::Result<Vec<Range<u32>>> {
        let data = sparse::data(file, 0..sparse::length(file)?)?;
        Ok(split(&data, (CHUNK / PAGE) as u32).collect())
    }

    /// Reads the next pieces of the file.
    pub fn add(&mut self, file: &File, pieces: &[Range<u32>]) -> io::Result<()> {
        sparse::read(file, pieces, |first, content| {
            let sums = (first..)
                .zip(content.chunks(PAGE))
                .map(|(page, content)| of_page(page, content));
            self.chunks.push((first, sums.collect()));
            Ok(())
        })
    }

    /// Reads a whole file.
    pub fn of(file: &File) -> io::Result<Self> {
        let mut sums = Self::default();
        sums.add(file, &Self::pieces(file)?)?;
        Ok(sums)
    }

    /// Number of checksums.
    pub fn count(&self) -> usize {
        self.chunks.iter().map(|(_, sums)| sums.len()).sum()
    }

    /// Returns the checksum of some pages of the file.
    pub fn sum(&self, runs: &[Range<u32>]) -> Checksum {
        let mut sum = 0;
        for run in runs {
            let from = self
                .chunks
                .partition_point(|(first, sums)| first + sums.len() as u32 <= run.start);
            for (first, sums) in self.chunks[from..]
                .iter()
                .take_while(|(first, _)| *first < run.end)
            {
                let part = run.start.saturating_sub(*first) as usize
                    ..sums.len().min((run.end - first) as usize);
                sum = sums[part].iter().fold(sum, |sum, page| sum ^ page);
            }
        }
        sum
    }
}

fn of_page(page: u32, content: &[u8]) -> Checksum {
    if is_zero(content) {
        return 0;
    }
    // A CRC is linear. Without the multiplication, two pages could change places unnoticed.
    crc32fast::hash(content)
        .wrapping_add(page)
        .wrapping_mul(page.wrapping_mul(0x9e37_79b2) | 1)
}

/// A stream whose checksum was verified. Only such streams can be loaded.
#[derive(Debug, Clone)]
pub struct CheckedStream {
    name: StreamName,
    pub(crate) base: BaseName,
    /// `None` if the snapshot is flat.
    pub(crate) map: Option<MemoryMap>,
    /// What QEMU loads instead of the stream, if that has [the state of libslirp](slirp_state).
    pub(crate) converted: Option<Arc<File>>,
    /// See [`DeviceState::kvmclock`].
    pub(crate) kvmclock: Option<u64>,
}

/// A stream cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum BadStream {
    /// The stream's checksum is wrong.
    #[error(
        "the snapshot's file streams/{name} is damaged: its checksum is {found:08x} and was {written:08x} \
         when it was written"
    )]
    Damaged {
        name: StreamName,
        /// Checksum when the stream was written.
        written: Checksum,
        /// Checksum of the file now.
        found: Checksum,
    },
    #[error("the snapshot's file streams/{name} cannot be read")]
    Read {
        name: StreamName,
        #[source]
        source: io::Error,
    },
}

impl CheckedStream {
    /// Reads a stream and compares its checksum. The work runs on a blocking thread, not in the async runtime.
    pub async fn check(bases: &Bases, stream: StreamRef) -> Result<Self, BadStream> {
        let bases = bases.clone();
        let name = stream.name.clone();
        let checking = spawn_blocking(move || Self::read(&bases, stream));
        checking.await.unwrap_or_else(|panic| {
            let source = io::Error::other(panic);
            Err(BadStream::Read { name, source })
        })
    }

    fn read(bases: &Bases, stream: StreamRef) -> Result<Self, BadStream> {
        let StreamRef {
            name,
            checksum: written,
            base,
        } = stream;
        let unreadable = |source| BadStream::Read {
            name: name.clone(),
            source,
        };

        let file = File::open(bases.layout().stream(&name)).map_err(unreadable)?;
        let found = of_open_file(&file).map_err(unreadable)?;
        if found != written {
            return Err(BadStream::Damaged {
                name,
                written,
                found,
            });
        }

        let map = bases.map_of(&name).map_err(unreadable)?;
        let devices = DeviceState::read(&file).map_err(unreadable)?;
        let kvmclock = devices.kvmclock();
        let converted = slirp_state::copy_without(&file, devices).map_err(unreadable)?;
        Ok(Self {
            name,
            base,
            map,
            converted: converted.map(Arc::new),
            kvmclock,
        })
    }

    pub fn name(&self) -> &StreamName {
        &self.name
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::layout::Layout;

    fn sum(file: &File) -> Checksum {
        let mut sparse = Sparse::begin(file.try_clone().unwrap()).unwrap();
        loop {
            if let Some(sum) = sparse.step().unwrap() {
                return sum;
            }
        }
    }

    #[test]
    fn holes_and_zeros_are_the_same_and_a_bit_is_not() {
        let (sparse, full) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
        let size = 3 * CHUNK + 700;
        sparse.set_len(size as u64).unwrap();
        full.write_all_at(&vec![0; size], 0).unwrap();
        assert_eq!(sum(&sparse), sum(&full));
        for at in [5 * PAGE as u64 + 17, 2 * CHUNK as u64, size as u64 - 1] {
            sparse.write_all_at(&[9], at).unwrap();
            full.write_all_at(&[9], at).unwrap();
        }
        let whole = sum(&full);
        assert_eq!(sum(&sparse), whole);
        sparse.write_all_at(&[8], 2 * CHUNK as u64).unwrap();
        assert_ne!(sum(&sparse), whole, "a changed bit");
        sparse.write_all_at(&[9], 2 * CHUNK as u64).unwrap();
        assert_eq!(sum(&sparse), whole);
        sparse.set_len(size as u64 + 1).unwrap();
        assert_ne!(sum(&sparse), whole, "a changed length");
    }

    proptest! {
        #[test]
        fn a_page_counts_with_its_place(pages in proptest::collection::btree_map(0u64..600, 1u8.., 1..6), shift in 1u64..5) {
            let (one, other) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
            for file in [&one, &other] {
                file.set_len(700 * PAGE as u64).unwrap();
            }
            for (page, byte) in &pages {
                one.write_all_at(&[*byte; PAGE], page * PAGE as u64).unwrap();
                other.write_all_at(&[*byte; PAGE], (page + shift) * PAGE as u64).unwrap();
            }
            prop_assert_ne!(sum(&one), sum(&other));
        }
    }

    #[test]
    fn the_checksum_of_some_pages_depends_on_them_alone() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(sparse::bytes(900)).unwrap();
        let write = |page, byte| {
            file.write_all_at(&[byte; PAGE], sparse::bytes(page))
                .unwrap()
        };
        (0..700).for_each(|page| write(page, (page % 200) as u8));
        let sum = || PageSums::of(&file).unwrap().sum(&[500..800, 10..300]);
        let whole = sum();
        sparse::punch(&file, &[0..10, 200..201, 300..500]).unwrap();
        assert_eq!(sum(), whole, "other pages and zeros were freed");
        write(11, 12);
        assert_ne!(sum(), whole, "a changed page");
        write(12, 11);
        assert_ne!(sum(), whole, "two pages changed places");
    }

    #[tokio::test]
    async fn a_stream_with_a_flipped_bit_is_not_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::create(dir.path(), None).unwrap();
        let (bases, name) = (Bases::open(layout.clone()).unwrap(), StreamName("s".into()));
        let mut bytes = vec![7u8; 3 * CHUNK];
        std::fs::write(layout.stream(&name), &bytes).unwrap();
        let written = of_parts(&[IoSlice::new(&bytes[..100]), IoSlice::new(&bytes[100..])]);
        let stream = StreamRef {
            name: name.clone(),
            checksum: written,
            base: BaseName("b".into()),
        };
        let checked = CheckedStream::check(&bases, stream.clone()).await;
        assert_eq!(checked.unwrap().name(), &name);
        bytes[CHUNK + 5] ^= 4;
        std::fs::write(layout.stream(&name), &bytes).unwrap();
        let refused = CheckedStream::check(&bases, stream.clone()).await;
        assert!(
            refused
                .unwrap_err()
                .to_string()
                .contains("streams/s is damaged")
        );
        std::fs::remove_file(layout.stream(&name)).unwrap();
        let missing = CheckedStream::check(&bases, stream).await;
        assert!(matches!(missing.unwrap_err(), BadStream::Read { .. }));
    }
}
