//! Generates a snapshot's stream: QEMU's migration format with the pages that differ from its files of memory, and
//! the device state. Converts bytes to bytes, without I/O.
//!
//! The format is big-endian and defined by QEMU (docs/devel/migration, migration/savevm.c and migration/ram.c in its
//! sources). A stream consists of:
//!
//! - the header,
//! - the configuration section with the machine type's name,
//! - the start of the RAM section with the list of RAM blocks,
//! - the end of the RAM section with the pages,
//! - the device sections as written by `xen-save-devices-state`,
//! - unless the snapshot is flat: its [`MemoryMap`], the length of that, and a magic number. QEMU does not read this.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    ops::Range,
};

use os::PAGE;

use crate::{memory_map::MemoryMap, slirp_state};

/// Magic number and version of a migration stream: "QEVM", 3.
const FILE_HEADER: [u8; 8] = [b'Q', b'E', b'V', b'M', 0, 0, 0, 3];

const SECTION_START: u8 = 0x01;
const SECTION_END: u8 = 0x03;
const SECTION_CONFIGURATION: u8 = 0x07;
const SECTION_FOOTER: u8 = 0x7e;
const VM_DESCRIPTION: u8 = 0x06;

/// Id of the RAM section. Any number works that no device section uses; QEMU's own RAM section also has a low one.
const RAM_SECTION: u32 = 1;
const RAM_VERSION: u32 = 4;

/// Flags in the low bits of a page's offset.
const RAM_FLAG_ZERO: u64 = 0x02;
const RAM_FLAG_MEM_SIZE: u64 = 0x04;
const RAM_FLAG_PAGE: u64 = 0x08;
const RAM_FLAG_EOS: u64 = 0x10;
const RAM_FLAG_CONTINUE: u64 = 0x20;

/// Size of a page in the stream: offset and flags, then the content.
const SLOT: usize = 8 + PAGE;

/// The last bytes of a stream that has a memory map.
const MAP_MAGIC: [u8; 8] = *b"FPMEMMAP";
/// Number of bytes after the memory map.
pub const FOOTER: usize = 4 + MAP_MAGIC.len();

/// Returns the length of the memory map before the last bytes of a stream. `None` if the stream has no map.
pub fn map_length(footer: &[u8; FOOTER]) -> Option<u32> {
    let length = footer.strip_suffix(&MAP_MAGIC)?;
    length.try_into().ok().map(u32::from_be_bytes)
}

/// Returns the last bytes of a stream with this memory map.
pub fn map_trailer(map: &MemoryMap) -> Vec<u8> {
    let text = map.to_string();
    [
        text.as_bytes(),
        &(text.len() as u32).to_be_bytes(),
        &MAP_MAGIC,
    ]
    .concat()
}

/// A RAM block of QEMU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    pub name: String,
    /// Used length, bytes.
    pub used: u64,
}

/// The stream could not be generated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The device state does not start with the header of a migration stream.
    #[error("the device state does not begin with QEMU's stream header")]
    DeviceHeader,
    /// The name of a RAM block is longer than 255 bytes.
    #[error("the memory block's name {0:?} is too long for the stream")]
    BlockName(String),
}

/// Pages of main memory for a stream, stored in the stream's format. Each page is stored once. Reading a page again
/// overwrites its earlier content.
#[derive(Debug, Default)]
pub struct Pages {
    slots: Vec<u8>,
    places: BTreeMap<u32, usize>,
}

impl Pages {
    /// Number of pages.
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// True if there are no pages.
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Iterates over the page numbers in ascending order.
    pub fn numbers(&self) -> impl Iterator<Item = u32> + '_ {
        self.places.keys().copied()
    }

    /// Copies the content of pages, from `first` on. Fails unless all of them are stored.
    pub fn read(&self, first: u32, content: &mut [u8]) -> io::Result<()> {
        for (page, content) in (first..).zip(content.as_chunks_mut::<PAGE>().0) {
            let place = self.places.get(&page).ok_or(io::ErrorKind::NotFound)?;
            content.copy_from_slice(&self.slots[place * SLOT + 8..(place + 1) * SLOT]);
        }
        Ok(())
    }

    /// Removes a page, if it is stored.
    pub fn remove(&mut self, page: u32) {
        let Some(place) = self.places.remove(&page) else {
            return;
        };
        // Fills the gap with the last slot.
        let last = self.slots.len() / SLOT - 1;
        if place != last {
            self.slots.copy_within(last * SLOT.., place * SLOT);
            let moved = self.page_at(place);
            self.places.insert(moved, place);
        }
        self.slots.truncate(last * SLOT);
    }

    fn page_at(&self, place: usize) -> u32 {
        let mut head = [0; 8];
        head.copy_from_slice(&self.slots[place * SLOT..place * SLOT + 8]);
        (u64::from_be_bytes(head) / PAGE as u64) as u32
    }

    /// Allocates slots for all pages of `runs` that do not have one. Returns the number and the content buffer of each
    /// page in `runs`.
    pub fn places_for(&mut self, runs: &[Range<u32>]) -> Vec<(u32, &mut [u8])> {
        let mut pages_by_place: BTreeMap<usize, u32> = BTreeMap::new();
        for page in runs.iter().cloned().flatten() {
            let next = self.slots.len() / SLOT;
            let place = *self.places.entry(page).or_insert(next);
            if place == next {
                let head = (u64::from(page) * PAGE as u64) | RAM_FLAG_PAGE | RAM_FLAG_CONTINUE;
                self.slots.extend_from_slice(&head.to_be_bytes());
                self.slots.resize(self.slots.len() + PAGE, 0);
            }
            pages_by_place.insert(place, page);
        }
        self.slots
            .as_chunks_mut::<SLOT>()
            .0
            .iter_mut()
            .enumerate()
            .filter_map(|(place, slot)| Some((*pages_by_place.get(&place)?, &mut slot[8..])))
            .collect()
    }
}

/// A complete stream. It consists of parts, so that the pages need not be copied.
#[derive(Debug)]
pub struct Stream<'a> {
    head: Vec<u8>,
    pages: &'a [u8],
    tail: Vec<u8>,
}

/// Where a stream has its pages of main memory. Each follows a word with its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PagesInStream {
    pub offset: u64,
    pub count: u32,
}

impl Stream<'_> {
    pub fn pages(&self) -> PagesInStream {
        PagesInStream {
            offset: self.head.len() as u64,
            count: (self.pages.len() / SLOT) as u32,
        }
    }

    /// Appends the map of the memory over which the stream is loaded.
    pub fn add_map(&mut self, map: &MemoryMap) {
        self.tail.extend(map_trailer(map));
    }

    /// The stream's bytes, in order.
    pub fn parts(&self) -> [IoSlice<'_>; 3] {
        [
            IoSlice::new(&self.head),
            IoSlice::new(self.pages),
            IoSlice::new(&self.tail),
        ]
    }

    /// Length of the stream, bytes.
    pub fn len(&self) -> u64 {
        (self.head.len() + self.pages.len() + self.tail.len()) as u64
    }

    /// Always false: a stream has at least a header.
    pub fn is_empty(&self) -> bool {
        false
    }
}

/// Generates a stream.
///
/// - `machine`: QEMU's name of the machine type.
/// - `main`: the RAM block of main memory.
/// - `pages`: the pages of `main` that differ from the files of the memory.
/// - `others`: all other RAM blocks with their complete content.
/// - `devices`: the output of `xen-save-devices-state`.
pub fn assemble<'a>(
    machine: &str,
    main: &Block,
    pages: &'a Pages,
    others: &[(Block, Vec<u8>)],
    devices: &[u8],
) -> Result<Stream<'a>, StreamError> {
    let device_sections = devices
        .strip_prefix(&FILE_HEADER)
        .ok_or(StreamError::DeviceHeader)?;
    let blocks = || std::iter::once(main).chain(others.iter().map(|(block, _)| block));

    let mut head = FILE_HEADER.to_vec();
    head.push(SECTION_CONFIGURATION);
    head.extend_from_slice(&(machine.len() as u32).to_be_bytes());
    head.extend_from_slice(machine.as_bytes());

    head.push(SECTION_START);
    head.extend_from_slice(&RAM_SECTION.to_be_bytes());
    head.extend_from_slice(b"\x03ram");
    head.extend_from_slice(&0u32.to_be_bytes()); // instance
    head.extend_from_slice(&RAM_VERSION.to_be_bytes());
    let total: u64 = blocks().map(|block| block.used).sum();
    head.extend_from_slice(&(total | RAM_FLAG_MEM_SIZE).to_be_bytes());
    for block in blocks() {
        name(&mut head, &block.name)?;
        head.extend_from_slice(&block.used.to_be_bytes());
    }
    head.extend_from_slice(&RAM_FLAG_EOS.to_be_bytes());
    footer(&mut head);

    head.push(SECTION_END);
    head.extend_from_slice(&RAM_SECTION.to_be_bytes());
    for (block, content) in others {
        whole_block(&mut head, block, content)?;
    }
    // All stored pages have the flag "same block as before". So write a copy of the first page with the block's name
    // before them.
    if let Some(first) = pages.slots.get(..SLOT) {
        let mut place = [0; 8];
        place.copy_from_slice(&first[..8]);
        head.extend_from_slice(&(u64::from_be_bytes(place) & !RAM_FLAG_CONTINUE).to_be_bytes());
        name(&mut head, &main.name)?;
        head.extend_from_slice(&first[8..]);
    }

    let mut tail = RAM_FLAG_EOS.to_be_bytes().to_vec();
    footer(&mut tail);
    let sections = tail.len();
    tail.extend_from_slice(device_sections);
    if let Some(section) = slirp_state::find(device_sections) {
        tail.drain(sections + section.start..sections + section.end);
    }
    // An empty description of the devices. QEMU prints a warning if it is missing.
    tail.push(VM_DESCRIPTION);
    tail.extend_from_slice(&0u32.to_be_bytes());
    Ok(Stream {
        head,
        pages: &pages.slots,
        tail,
    })
}

fn whole_block(out: &mut Vec<u8>, block: &Block, content: &[u8]) -> Result<(), StreamError> {
    for (i, page) in content.chunks(PAGE).enumerate() {
        let same_block = if i == 0 { 0 } else { RAM_FLAG_CONTINUE };
        // Pages of zeros must be written as well: the process that loads the stream has already filled this block with
        // its own firmware and tables.
        let zero = *page == [0; PAGE][..page.len()];
        let kind = if zero { RAM_FLAG_ZERO } else { RAM_FLAG_PAGE };
        out.extend_from_slice(&((i * PAGE) as u64 | kind | same_block).to_be_bytes());
        if i == 0 {
            name(out, &block.name)?;
        }
        if zero {
            out.push(0);
        } else {
            out.extend_from_slice(page);
            out.resize(out.len() + PAGE - page.len(), 0);
        }
    }
    Ok(())
}

fn name(out: &mut Vec<u8>, name: &str) -> Result<(), StreamError> {
    let length = u8::try_from(name.len()).map_err(|_| StreamError::BlockName(name.to_owned()))?;
    out.push(length);
    out.extend_from_slice(name.as_bytes());
    Ok(())
}

fn footer(out: &mut Vec<u8>) {
    out.push(SECTION_FOOTER);
    out.extend_from_slice(&RAM_SECTION.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Page contents by block name and offset.
    type PageMap = BTreeMap<(String, u64), Vec<u8>>;

    /// Parses a stream. Returns the machine type's name, the pages, and the rest after the RAM section.
    fn decode(stream: &[u8]) -> (String, PageMap, Vec<u8>) {
        let mut at = 0;
        let mut take = |n: usize| {
            at += n;
            stream[at - n..at].to_vec()
        };
        let number = |bytes: Vec<u8>| bytes.iter().fold(0u64, |n, b| n << 8 | u64::from(*b));
        assert_eq!(take(8), FILE_HEADER);
        assert_eq!(take(1), [SECTION_CONFIGURATION]);
        let length = number(take(4)) as usize;
        let machine = String::from_utf8(take(length)).unwrap();
        assert_eq!(take(1), [SECTION_START]);
        assert_eq!(number(take(4)), 1);
        assert_eq!(take(4), b"\x03ram");
        take(8);
        let mut left = number(take(8)) & !RAM_FLAG_MEM_SIZE;
        while left > 0 {
            let length = number(take(1)) as usize;
            take(length);
            left -= number(take(8));
        }
        assert_eq!(number(take(8)), RAM_FLAG_EOS);
        assert_eq!(take(5), [SECTION_FOOTER, 0, 0, 0, 1]);
        assert_eq!(take(5), [SECTION_END, 0, 0, 0, 1]);
        let (mut pages, mut block) = (BTreeMap::new(), String::new());
        loop {
            let place = number(take(8));
            if place == RAM_FLAG_EOS {
                break;
            }
            if place & RAM_FLAG_CONTINUE == 0 {
                let length = number(take(1)) as usize;
                block = String::from_utf8(take(length)).unwrap();
            }
            let page = match place & (RAM_FLAG_PAGE | RAM_FLAG_ZERO) {
                RAM_FLAG_PAGE => take(PAGE),
                RAM_FLAG_ZERO => vec![take(1)[0]; PAGE],
                other => panic!("flags {other:x}"),
            };
            pages.insert((block.clone(), place & !0xfff), page);
        }
        assert_eq!(take(5), [SECTION_FOOTER, 0, 0, 0, 1]);
        (machine, pages, stream[at..].to_vec())
    }

    fn bytes(stream: &Stream<'_>) -> Vec<u8> {
        let all = stream
            .parts()
            .iter()
            .flat_map(|part| part.to_vec())
            .collect::<Vec<u8>>();
        assert_eq!(all.len() as u64, stream.len());
        all
    }

    fn fill(pages: &mut Pages, runs: &[Range<u32>], salt: u8) {
        for (page, place) in pages.places_for(runs) {
            place.fill((page as u8).wrapping_mul(3).wrapping_add(salt).max(1));
        }
    }

    proptest! {
        #[test]
        fn every_page_arrives_once_with_its_last_content(
            first in proptest::collection::btree_set(0u32..400, 0..60),
            again in proptest::collection::btree_set(0u32..400, 0..60),
            dropped in proptest::collection::btree_set(0u32..400, 0..20),
        ) {
            let mut pages = Pages::default();
            let runs = |set: &std::collections::BTreeSet<u32>| set.iter().map(|p| *p..p + 1).collect::<Vec<_>>();
            fill(&mut pages, &runs(&first), 1);
            for page in &dropped {
                pages.remove(*page);
            }
            fill(&mut pages, &runs(&again), 9);
            let mut rom = vec![7u8; 3 * PAGE];
            rom[PAGE..2 * PAGE].fill(0);
            let main = Block { name: "m".into(), used: 400 * PAGE as u64 };
            let others = [(Block { name: "rom".into(), used: rom.len() as u64 }, rom.clone())];
            let devices = [&FILE_HEADER[..], b"\x04devices\x00"].concat();
            let stream = assemble("microvm", &main, &pages, &others, &devices).unwrap();
            let (machine, found, tail) = decode(&bytes(&stream));
            prop_assert_eq!(machine, "microvm");
            prop_assert_eq!(&tail[..9], b"\x04devices\x00");
            let mut expected = BTreeMap::new();
            for page in first.difference(&dropped) {
                expected.insert(("m".to_owned(), u64::from(*page) * 4096), vec![(*page as u8).wrapping_mul(3).wrapping_add(1).max(1); PAGE]);
            }
            for page in &again {
                expected.insert(("m".to_owned(), u64::from(*page) * 4096), vec![(*page as u8).wrapping_mul(3).wrapping_add(9).max(1); PAGE]);
            }
            expected.insert(("rom".to_owned(), 0), vec![7; PAGE]);
            expected.insert(("rom".to_owned(), PAGE as u64), vec![0; PAGE]);
            expected.insert(("rom".to_owned(), 2 * PAGE as u64), vec![7; PAGE]);
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn device_state_of_something_else_is_refused() {
        let main = Block {
            name: "m".into(),
            used: 4096,
        };
        let pages = Pages::default();
        let result = assemble("microvm", &main, &pages, &[], b"nonsense");
        assert_eq!(result.unwrap_err(), StreamError::DeviceHeader);
    }
}
