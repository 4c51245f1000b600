//! The format in which parts of a sparse file are sent: the pages with data, compressed and with a checksum. Also
//! writes received parts.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt as _};

use os::PAGE;
use proto::peer::{ByteRange, ReadFileResponse};
use qemu::sys::vm_read::is_zero;
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

/// Maximum size of a part before compression, in bytes.
pub const PART: usize = 256 << 10;
/// Zstandard's level 1 compresses faster than a disk reads.
const LEVEL: i32 = 1;
/// For pages that a guest waits for. Negative levels skip the entropy coding of literals.
const URGENT_LEVEL: i32 = -1;
/// The page size, as a file offset.
const PAGE_BYTES: u64 = PAGE as u64;

fn is_empty(page: &[u8]) -> bool {
    match page.len() {
        PAGE => is_zero(page),
        _ => page.iter().all(|byte| *byte == 0),
    }
}

/// Reads the next data of a sparse file between `at` and `end`, at most `PART` bytes. Returns its offset, which is the
/// start of a page or `at`, and the bytes. `None` if only a hole follows.
pub fn next_data(file: &File, at: u64, end: u64) -> io::Result<Option<(u64, Vec<u8>)>> {
    let Some(from) = find_data(file, at..end, PAGE_BYTES)? else {
        return Ok(None);
    };
    let mut bytes = vec![0; (end - from).min(PART as u64) as usize];
    file.read_exact_at(&mut bytes, from)?;
    Ok(Some((from, bytes)))
}

/// Returns where the first data in `range` begins: at a multiple of `alignment`, or at the range's start.
pub fn find_data(file: &File, range: Range<u64>, alignment: u64) -> io::Result<Option<u64>> {
    if range.is_empty() {
        return Ok(None);
    }
    let data = match seek(file, SeekFrom::Data(range.start)) {
        Ok(data) => data,
        Err(Errno::NXIO) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let from = (data - data % alignment).max(range.start);
    Ok((from < range.end).then_some(from))
}

/// Value of `told_to` in the last part of an answer.
pub const ALL_SENT: u64 = u64::MAX;

/// Reads ranges of a file in parts.
pub struct Reader {
    file: File,
    /// What has not been read. None of these ranges is empty.
    ranges: std::vec::IntoIter<Range<u64>>,
    packer: zstd::bulk::Compressor<'static>,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader")
            .field("ranges", &self.ranges)
            .finish_non_exhaustive()
    }
}

impl Reader {
    /// `ranges` must be ascending. They are cut at the file's end.
    pub fn new(file: File, ranges: Vec<Range<u64>>) -> io::Result<Self> {
        let size = file.metadata()?.len();
        let ranges: Vec<_> = ranges
            .iter()
            .map(|range| range.start.min(size)..range.end.min(size))
            .filter(|range| !range.is_empty())
            .collect();
        Ok(Self {
            file,
            ranges: ranges.into_iter(),
            packer: zstd::bulk::Compressor::new(LEVEL)?,
        })
    }

    /// Returns the data in `range` as one part, independently of the reader's ranges. `range` must lie within the file,
    /// and have at most [`PART`] bytes.
    pub fn part_at(&mut self, range: Range<u64>) -> io::Result<ReadFileResponse> {
        let mut data = vec![0; (range.end - range.start) as usize];
        self.file.read_exact_at(&mut data, range.start)?;

        let mut ranges = Vec::new();
        let mut bytes = Vec::with_capacity(data.len());
        append_pages(range.start, &data, &mut ranges, &mut bytes);
        self.pack(ranges, &bytes, range.end)
    }

    /// Compresses faster, and less.
    pub fn hurry(&mut self) -> io::Result<()> {
        self.packer.set_compression_level(URGENT_LEVEL)
    }

    /// The ranges that have not been read.
    pub fn remaining(&self) -> &[Range<u64>] {
        self.ranges.as_slice()
    }

    /// Returns the next part, which ends at the offset `limit` at the latest. The last part reaches to [`ALL_SENT`].
    pub fn part(&mut self, limit: u64) -> io::Result<ReadFileResponse> {
        let mut ranges = Vec::new();
        let mut bytes = Vec::with_capacity(PART);
        while bytes.len() < PART
            && let Some(current) = self.ranges.as_mut_slice().first_mut()
            && current.start < limit
        {
            let room = (PART - bytes.len()) as u64;
            let end = current.end.min(current.start + room).min(limit);
            if let Some((from, data)) = next_data(&self.file, current.start, end)? {
                append_pages(from, &data, &mut ranges, &mut bytes);
            }

            current.start = end;
            if current.is_empty() {
                self.ranges.next();
            }
        }

        let told_to = self.remaining().first().map_or(ALL_SENT, |next| next.start);
        self.pack(ranges, &bytes, told_to)
    }

    fn pack(
        &mut self,
        ranges: Vec<ByteRange>,
        bytes: &[u8],
        told_to: u64,
    ) -> io::Result<ReadFileResponse> {
        Ok(ReadFileResponse {
            ranges,
            told_to,
            checksum: crc32fast::hash(bytes),
            packed: self.packer.compress(bytes)?.into(),
        })
    }
}

/// Appends `data`, which is at the offset `at` of the file, to a part's `ranges` and `bytes`. Omits pages of zeros.
fn append_pages(mut at: u64, mut data: &[u8], ranges: &mut Vec<ByteRange>, bytes: &mut Vec<u8>) {
    while !data.is_empty() {
        // Split at page boundaries, so that pages of zeros are found even if a range starts within a page.
        let to_boundary = (PAGE_BYTES - at % PAGE_BYTES) as usize;
        let (page, rest) = data.split_at(to_boundary.min(data.len()));
        let end = at + page.len() as u64;
        if !is_empty(page) {
            match ranges.last_mut() {
                Some(last) if last.to == at => last.to = end,
                _ => ranges.push(ByteRange { from: at, to: end }),
            }
            bytes.extend_from_slice(page);
        }
        at = end;
        data = rest;
    }
}

/// Reasons why a received part is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BadPart {
    /// The part cannot be decompressed.
    #[error("a part of the file cannot be unpacked")]
    Packed(#[source] io::Error),
    /// The checksum is wrong.
    #[error("a part of the file is damaged: its checksum is {found:08x} and was {sent:08x}")]
    Checksum {
        /// Checksum of the received data.
        found: u32,
        /// Checksum from the sender.
        sent: u32,
    },
    /// The data does not fit the ranges of the part, or the ranges were not requested.
    #[error(
        "a part of the file has {bytes} bytes for ranges of {ranges}, or ranges that were not requested"
    )]
    Ranges {
        /// Number of received bytes.
        bytes: usize,
        /// Total length of the ranges.
        ranges: u64,
    },
}

/// Decompresses a part and returns its data. Checks the checksum, and that the part's ranges lie within `requested`,
/// which must be ascending.
pub fn unpack(part: &ReadFileResponse, requested: &[Range<u64>]) -> Result<Vec<u8>, BadPart> {
    let bytes = zstd::bulk::decompress(&part.packed, PART).map_err(BadPart::Packed)?;
    let found = crc32fast::hash(&bytes);
    if found != part.checksum {
        let sent = part.checksum;
        return Err(BadPart::Checksum { found, sent });
    }

    let mut room = 0u64;
    let mut before = 0;
    let mut fits = true;
    for range in &part.ranges {
        let is_requested = requested
            .iter()
            .any(|outer| outer.start <= range.from && range.to <= outer.end);
        fits &= before <= range.from && range.from < range.to && is_requested;
        room = room.saturating_add(range.to.saturating_sub(range.from));
        before = range.to;
    }
    if !fits || room != bytes.len() as u64 {
        return Err(BadPart::Ranges {
            bytes: bytes.len(),
            ranges: room,
        });
    }
    Ok(bytes)
}

/// Writes a part's data to its ranges of the file, as far as they lie within `requested`, which must be ascending.
pub fn write(
    file: &File,
    ranges: &[ByteRange],
    mut bytes: &[u8],
    requested: &[Range<u64>],
) -> io::Result<()> {
    for range in ranges {
        let (current, rest) = bytes.split_at((range.to - range.from) as usize);
        let first = requested.partition_point(|outer| outer.end <= range.from);
        for outer in requested[first..]
            .iter()
            .take_while(|outer| outer.start < range.to)
        {
            let from = outer.start.max(range.from);
            let to = outer.end.min(range.to);
            file.write_all_at(
                &current[(from - range.from) as usize..(to - range.from) as usize],
                from,
            )?;
        }
        bytes = rest;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sparse(pages: &[(u64, u8)], size: u64) -> File {
        let file = tempfile::tempfile_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        file.set_len(size).unwrap();
        for (page, byte) in pages {
            let at = page * PAGE_BYTES;
            let bytes = vec![*byte; PAGE.min((size - at) as usize)];
            file.write_all_at(&bytes, at).unwrap();
        }
        file
    }

    fn content(file: &File) -> Vec<u8> {
        let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    proptest! {
        #[test]
        fn ranges_arrive_as_they_are(
            pages in proptest::collection::btree_map(0u64..300, 0u8..3, 0..60),
            cuts in proptest::collection::btree_set(0u64..301 * PAGE_BYTES, 0..9),
            step in PAGE_BYTES..100 * PAGE_BYTES,
        ) {
            let size = 300 * PAGE_BYTES + 700;
            let pages: Vec<_> = pages.into_iter().collect();
            let from = sparse(&pages, size);
            let to = sparse(&[], size);
            let cuts: Vec<u64> = cuts.into_iter().collect();
            let ranges: Vec<_> = cuts.as_chunks::<2>().0.iter().map(|&[start, end]| start..end).collect();
            let mut reader = Reader::new(from.try_clone().unwrap(), ranges.clone()).unwrap();
            while let Some(next) = reader.remaining().first() {
                let limit = next.start + step;
                let part = reader.part(limit).unwrap();
                prop_assert!(part.ranges.iter().all(|range| range.to <= limit));
                let bytes = unpack(&part, &ranges).unwrap();
                prop_assert!(bytes.len() <= PART);
                write(&to, &part.ranges, &bytes, &ranges).unwrap();
            }
            let (from, to) = (content(&from), content(&to));
            let mut expected = vec![0; from.len()];
            for range in &ranges {
                let range = range.start.min(size) as usize..range.end.min(size) as usize;
                expected[range.clone()].copy_from_slice(&from[range]);
            }
            prop_assert!(to == expected, "at {:?}", to.iter().zip(&expected).position(|(one, other)| one != other));
        }
    }

    #[test]
    fn a_part_that_is_not_what_was_asked_for_is_refused() {
        let file = sparse(&[(0, 1), (5, 2)], 6 * PAGE_BYTES);
        let requested: Vec<Range<u64>> = std::iter::once(0..6 * PAGE_BYTES).collect();
        let part = || {
            let mut reader = Reader::new(file.try_clone().unwrap(), requested.clone()).unwrap();
            reader.part(u64::MAX).unwrap()
        };
        assert_eq!(part().ranges.len(), 2);
        assert_eq!(unpack(&part(), &requested).unwrap().len(), 2 * PAGE);
        let refused = |change: &dyn Fn(&mut ReadFileResponse), requested: &[Range<u64>]| {
            let mut part = part();
            change(&mut part);
            unpack(&part, requested).unwrap_err()
        };
        let nothing = |_: &mut ReadFileResponse| {};
        let ranges = |bad| matches!(bad, BadPart::Ranges { .. });
        assert!(ranges(refused(
            &nothing,
            &[0..PAGE_BYTES, PAGE_BYTES..2 * PAGE_BYTES]
        )));
        assert!(ranges(refused(&|part| part.ranges[1].to += 1, &requested)));
        assert!(ranges(refused(&|part| part.ranges.swap(0, 1), &requested)));
        assert!(ranges(refused(
            &|part| part.ranges[0].from = u64::MAX,
            &requested
        )));
        let damaged = refused(&|part| part.checksum ^= 1, &requested);
        assert!(matches!(damaged, BadPart::Checksum { .. }));
        let cut = refused(&|part| part.packed.truncate(9), &requested);
        assert!(matches!(cut, BadPart::Packed(_)));
        // Data that decompresses to more than the maximum size of a part.
        let bomb = zstd::bulk::compress(&vec![0; 4 * PART], LEVEL).unwrap();
        let bomb = refused(&|part| part.packed = bomb.clone().into(), &requested);
        assert!(matches!(bomb, BadPart::Packed(_)));
    }
}
