//! The pages of 2 MiB of a file, without those that are zero or unused.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt as _};

use formats::{
    page_set::{PageSet, page_count, push},
    sizes,
};
use portable::PAGE;

use crate::errors::BadArchive;

/// Number of pages that a part covers.
pub const PAGES: u32 = 512;
pub const BYTES: u64 = PAGES as u64 * PAGE as u64;
const BITMAP: usize = PAGES as usize / 8;
/// Zstandard's level. Higher ones are several times slower, and save about a tenth.
pub(crate) const LEVEL: i32 = 1;

/// A bitmap, and the pages whose bits are set.
pub struct Part(Vec<u8>);

impl Part {
    /// Reads the pages `used` of the part `index`, counted from its start. Only the first `size` bytes of the file
    /// count.
    pub fn read(file: &File, size: u64, index: u32, used: &[Range<u32>]) -> io::Result<Self> {
        let mut data = vec![0; BITMAP + page_count(used) * PAGE];
        let mut end = BITMAP;
        for run in used {
            let offset = u64::from(index) * BYTES + sizes::bytes(run.start);
            let start = end;
            let length = size.saturating_sub(offset).min((run.len() * PAGE) as u64) as usize;
            file.read_exact_at(&mut data[start..start + length], offset)?;
            data[start + length..start + length.next_multiple_of(PAGE)].fill(0);
            for (page, at) in run.clone().zip((start..start + length).step_by(PAGE)) {
                if data[at..at + PAGE] != [0; PAGE] {
                    end = keep(&mut data, page, at, end);
                }
            }
        }
        data.truncate(end);
        Ok(Self(data))
    }

    /// Unpacks a part, and drops its pages outside `used`: a part of an earlier snapshot may have more.
    pub fn decompress(frame: &[u8], used: &[Range<u32>]) -> Result<Self, BadArchive> {
        let data = zstd::bulk::decompress(frame, BITMAP + BYTES as usize);
        let mut data = data.map_err(|_| BadArchive::Damaged("a part cannot be decompressed"))?;
        let runs = data
            .get(..BITMAP)
            .map(runs_of)
            .filter(|runs| data.len() == BITMAP + page_count(runs) * PAGE);
        let runs = runs.ok_or(BadArchive::Damaged("a part has the wrong length"))?;

        data[..BITMAP].fill(0);
        let used = PageSet::of(used);
        let mut end = BITMAP;
        for (page, at) in runs.into_iter().flatten().zip((BITMAP..).step_by(PAGE)) {
            if used.contains(page) {
                end = keep(&mut data, page, at, end);
            }
        }
        data.truncate(end);
        Ok(Self(data))
    }

    pub fn compress(&self) -> io::Result<Vec<u8>> {
        zstd::bulk::compress(&self.0, LEVEL)
    }

    /// The size of the pages.
    pub fn bytes(&self) -> u64 {
        (self.0.len() - BITMAP) as u64
    }

    pub fn hash(&self) -> String {
        blake3::hash(&self.0).to_hex().to_string()
    }

    /// Calls `write` with each run of pages and its offset in the file. Leaves out what is beyond `size`.
    pub fn write(
        &self,
        size: u64,
        index: u32,
        write: impl Fn(&[u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let (bitmap, mut rest) = self.0.split_at(BITMAP);
        for run in runs_of(bitmap) {
            let offset = u64::from(index) * BYTES + sizes::bytes(run.start);
            let length = run.len() * PAGE;
            write(
                &rest[..size.saturating_sub(offset).min(length as u64) as usize],
                offset,
            )?;
            rest = &rest[length..];
        }
        Ok(())
    }
}

/// Sets the bit of a page, and moves the page from `at` to `end`. Returns the new end.
fn keep(data: &mut [u8], page: u32, at: usize, end: usize) -> usize {
    data[page as usize / 8] |= 1 << (page % 8);
    if at != end {
        data.copy_within(at..at + PAGE, end);
    }
    end + PAGE
}

fn runs_of(bitmap: &[u8]) -> Vec<Range<u32>> {
    let mut runs = Vec::new();
    for page in (0..PAGES).filter(|page| bitmap[*page as usize / 8] >> (page % 8) & 1 == 1) {
        push(&mut runs, page..page + 1);
    }
    runs
}
