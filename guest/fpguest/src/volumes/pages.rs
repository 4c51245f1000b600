//! Remembers what the cached pages of a file contained before a mapping changed them.
//!
//! The kernel writes a mapped page as a whole. If another guest has written to that page since it was read, that would
//! undo the other guest's change. So the write carries the page's checksum, and the server refuses it on a mismatch.

use std::{collections::BTreeMap, ops::Range};

use fp_guest::volume::{PAGE_BYTES, page_checksum};

const PAGE: u64 = PAGE_BYTES as u64;
/// Pages in one entry of the map. The checksums take 2 MiB for each GiB of a file.
const GROUP: u64 = 64;

/// A page without a checksum is written unconditionally.
#[derive(Debug, Default)]
pub struct Checksums(BTreeMap<u64, Box<[Option<u32>; GROUP as usize]>>);

impl Checksums {
    /// Records that both the file and the cache have `data` in the `length` bytes at `offset`, and then zeros.
    pub fn record(&mut self, offset: u64, length: u64, data: &[u8]) {
        // The rest of a page is unknown here.
        self.forget(offset..offset + length);

        for page in offset.div_ceil(PAGE)..(offset + length) / PAGE {
            let rest = data
                .get((page * PAGE - offset) as usize..)
                .unwrap_or_default();
            let group = self
                .0
                .entry(page / GROUP)
                .or_insert_with(|| Box::new([None; _]));
            group[(page % GROUP) as usize] =
                Some(page_checksum(&rest[..rest.len().min(PAGE_BYTES)]));
        }
    }

    /// Removes the checksums of all pages that have one of these bytes, and returns them by the pages' numbers.
    pub fn forget(&mut self, bytes: Range<u64>) -> BTreeMap<u64, u32> {
        let pages = bytes.start / PAGE..bytes.end.div_ceil(PAGE);
        let mut forgotten = BTreeMap::new();
        for (number, group) in self.0.range_mut(pages.start / GROUP..=pages.end / GROUP) {
            let chosen = (number * GROUP..)
                .zip(group.iter_mut())
                .filter(|(page, _)| pages.contains(page));
            forgotten.extend(chosen.filter_map(|(page, sum)| Some((page, sum.take()?))));
        }
        forgotten
    }
}
