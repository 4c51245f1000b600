//! The bytes of an archive, and the content of its files.

use std::{
    collections::VecDeque,
    io::{self, Read},
    ops::Range,
};

use super::errors::truncated;

/// Bytes in a header. The content of each entry is padded to a multiple.
pub(super) const BLOCK: usize = 512;

/// The parts of a file that the archive stores, in order. All other bytes are zeros.
pub(super) type Extents = VecDeque<Range<u64>>;

/// The rest of an archive.
pub(super) struct Input<'a> {
    /// Comes before `rest`.
    unread: VecDeque<u8>,
    rest: &'a mut dyn Read,
}

impl<'a> Input<'a> {
    pub fn new(archive: &'a mut dyn Read) -> Self {
        Self {
            unread: VecDeque::new(),
            rest: archive,
        }
    }

    /// Appends `count` bytes to `buffer`, or fewer at the end of the archive. Returns how many.
    pub fn append_to(&mut self, buffer: &mut Vec<u8>, count: usize) -> io::Result<usize> {
        self.take(count as u64).read_to_end(buffer)
    }

    /// Discards `count` bytes, or fewer at the end of the archive. Returns how many.
    pub fn skip(&mut self, count: u64) -> io::Result<u64> {
        io::copy(&mut self.take(count), &mut io::sink())
    }

    /// Takes back the bytes that were read last.
    pub fn put_back(&mut self, bytes: &[u8]) {
        self.unread.extend(bytes);
        self.unread.rotate_right(bytes.len());
    }
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            self.rest.read(buffer)
        } else {
            self.unread.read(buffer)
        }
    }
}

/// Reads one file.
pub(super) struct Content<'a, 'b> {
    input: &'a mut Input<'b>,
    /// The part of the file that was not read yet, and its extents.
    left: Range<u64>,
    extents: Extents,
    padding: u64,
}

impl<'a, 'b> Content<'a, 'b> {
    pub fn new(input: &'a mut Input<'b>, mut extents: Extents, size: u64) -> Self {
        extents.retain(|extent| !extent.is_empty());
        let padding = stored_bytes(&extents).wrapping_neg() % BLOCK as u64;
        Self {
            input,
            left: 0..size,
            extents,
            padding,
        }
    }

    /// Moves on to the next header. The last padding may be missing: umoci writes none.
    pub fn finish(self) -> io::Result<()> {
        let unread = stored_bytes(&self.extents);
        if self.input.skip(unread)? < unread {
            return Err(truncated());
        }
        self.input.skip(self.padding).map(drop)
    }
}

impl Read for Content<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let position = self.left.start;
        let room = buffer.len() as u64;
        let length_up_to = |end: u64| room.min(end - position) as usize;

        let count = match self.extents.front_mut() {
            Some(extent) if extent.start == position && room > 0 => {
                let count = self.input.read(&mut buffer[..length_up_to(extent.end)])?;
                if count == 0 {
                    return Err(truncated());
                }
                extent.start += count as u64;
                if extent.is_empty() {
                    self.extents.pop_front();
                }
                count
            }
            next => {
                let end_of_hole = next.map_or(self.left.end, |extent| extent.start);
                let count = length_up_to(end_of_hole);
                buffer[..count].fill(0);
                count
            }
        };

        self.left.start += count as u64;
        Ok(count)
    }
}

pub(super) fn stored_bytes(extents: &Extents) -> u64 {
    extents.iter().map(|extent| extent.end - extent.start).sum()
}
