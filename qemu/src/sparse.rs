//! Reads, writes and frees the pages of sparse files.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _},
};

pub use formats::sizes::bytes;
use os::PAGE;
use rustix::{
    fs::{FallocateFlags, SeekFrom, fallocate, seek},
    io::Errno,
};

use crate::{
    page_set::{gaps, push, split},
    sys::vm_read::is_zero,
};

/// Pages that are copied at once. Copying through a buffer in the processor's cache is three times as fast as reading
/// directly into a new file.
pub const CHUNK_PAGES: u32 = 256;

/// Bytes per write. The page cache allocates pages as large as a write. On a virtual host whose free memory was
/// returned to its hypervisor, large pages are slow to allocate: writing 92 MiB took 250 ms in writes of 4 MiB, but
/// 24 ms in writes of this size.
const PIECE: usize = 64 << 10;

/// Length of a file, pages.
pub fn length(file: &File) -> io::Result<u32> {
    u32::try_from(file.metadata()?.len() / PAGE as u64).map_err(io::Error::other)
}

/// Disk space that a file occupies, bytes.
pub fn allocated_bytes(file: &fs::Metadata) -> u64 {
    file.blocks() * 512
}

/// Returns the pages within `pages` that are not holes.
pub fn data(file: &File, pages: Range<u32>) -> io::Result<Vec<Range<u32>>> {
    let mut runs = Vec::new();
    let mut at = bytes(pages.start);
    let end = bytes(pages.end);
    while at < end {
        let from = match seek(file, SeekFrom::Data(at)) {
            Ok(from) if from < end => from,
            Ok(_) | Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        // The blocks of a file system may be smaller than pages.
        at = seek(file, SeekFrom::Hole(from))?
            .max(from + 1)
            .next_multiple_of(PAGE as u64)
            .min(end);
        push(
            &mut runs,
            (from / PAGE as u64) as u32..(at / PAGE as u64) as u32,
        );
    }
    Ok(runs)
}

/// Returns the holes within `pages`.
pub fn holes(file: &File, pages: Range<u32>) -> io::Result<Vec<Range<u32>>> {
    Ok(gaps(&data(file, pages.clone())?, pages))
}

/// Turns pages into holes. Processes that map the file privately keep the pages that they have written.
pub fn punch(file: &File, runs: &[Range<u32>]) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    for run in runs {
        fallocate(file, flags, bytes(run.start), bytes(run.end - run.start))?;
    }
    Ok(())
}

/// Takes the disk space for pages, if the file system can do that. They remain holes.
pub fn reserve(file: &File, runs: &[Range<u32>]) -> io::Result<()> {
    runs.iter()
        .try_for_each(|run| {
            let length = bytes(run.end - run.start);
            fallocate(file, FallocateFlags::empty(), bytes(run.start), length)
        })
        .map_err(io::Error::from)
        .or_else(if_unsupported)
}

/// Ignores the error of a file system that cannot reserve or free parts of files.
pub fn if_unsupported(error: io::Error) -> io::Result<()> {
    match error.kind() {
        io::ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    }
}

/// Writes bytes at an offset.
pub fn write(file: &File, content: &[u8], mut at: u64) -> io::Result<()> {
    for piece in content.chunks(PIECE) {
        file.write_all_at(piece, at)?;
        at += piece.len() as u64;
    }
    Ok(())
}

/// Writes pages into a hole, from the page `first` on. Skips pages of zeros. Returns the number of bytes written.
pub fn fill(file: &File, content: &[u8], first: u32) -> io::Result<u64> {
    let mut used = Vec::new();
    for (page, content) in (0..).zip(content.chunks(PAGE)) {
        if !is_zero(content) {
            push(&mut used, page..page + 1);
        }
    }
    let mut written = 0;
    for run in used {
        let part = &content[bytes(run.start) as usize..bytes(run.end) as usize];
        if run.len() == CHUNK_PAGES as usize {
            // ext4 would otherwise reserve the space page by page, which takes up to a quarter of the write.
            reserve(
                file,
                std::slice::from_ref(&(first + run.start..first + run.end)),
            )?;
        }
        write(file, part, bytes(first + run.start))?;
        written += part.len() as u64;
    }
    Ok(written)
}

/// Reads `runs` in chunks. Calls `take` with the first page and the content of each.
pub fn read(
    file: &File,
    runs: &[Range<u32>],
    mut take: impl FnMut(u32, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_PAGES as usize * PAGE];
    for chunk in split(runs, CHUNK_PAGES) {
        let content = &mut buffer[..chunk.len() * PAGE];
        file.read_exact_at(content, bytes(chunk.start))?;
        take(chunk.start, content)?;
    }
    Ok(())
}

/// Copies pages into holes at the same places of another file. Returns the number of bytes written.
pub fn copy(from: &File, to: &File, runs: &[Range<u32>]) -> io::Result<u64> {
    let mut written = 0;
    read(from, runs, |first, content| {
        written += fill(to, content, first)?;
        Ok(())
    })?;
    Ok(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_take_no_space_in_a_file_or_its_copy() {
        let [from, to] =
            [(); 2].map(|()| tempfile::tempfile_in(env!("CARGO_MANIFEST_DIR")).unwrap());
        for file in [&from, &to] {
            file.set_len(bytes(2048)).unwrap();
        }
        let mut content = vec![0; 16 * PAGE];
        content[3 * PAGE] = 1;
        content[9 * PAGE..11 * PAGE].fill(2);
        assert_eq!(fill(&from, &content, 100).unwrap(), bytes(3));
        let used = data(&from, 0..2048).unwrap();
        assert_eq!(used, [103..104, 109..111]);
        assert_eq!(holes(&from, 100..110).unwrap(), [100..103, 104..109]);
        assert_eq!(copy(&from, &to, &used).unwrap(), bytes(3));
        assert_eq!(allocated_bytes(&to.metadata().unwrap()), bytes(3));

        punch(&to, &[0..104, 2000..2048]).unwrap();
        content[3 * PAGE] = 0;
        let mut back = vec![9; 16 * PAGE];
        to.read_exact_at(&mut back, bytes(100)).unwrap();
        assert_eq!(back, content);
        assert_eq!(length(&to).unwrap(), 2048);
    }
}
