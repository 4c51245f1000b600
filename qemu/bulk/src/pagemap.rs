//! Reads the state of another process's pages from `/proc/PID/pagemap` (Documentation/admin-guide/mm/pagemap.rst). This
//! also works on kernels without `PAGEMAP_SCAN`.
//!
//! A kernel with `CONFIG_MEM_SOFT_DIRTY` marks the pages that a process writes. The marks survive swapping, and KVM
//! sets them for a guest's writes (Documentation/admin-guide/mm/soft-dirty.rst).

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt,
};

use formats::page_set::push;
use os::PAGE;

const MARKED: u64 = 1 << 55;
const PROTECTED: u64 = 1 << 57;
const FILE_OR_SHARED: u64 = 1 << 61;
const SWAPPED: u64 = 1 << 62;
const PRESENT: u64 = 1 << 63;

/// Entries read at once.
const ENTRIES: usize = 64 * 1024;

/// Lists the private pages of `range`: those that are swapped out, or present and not part of a file. For parameters
/// and result see `qemu::sys::page_scan::own`. The kernel's shared page of zeros is included: copying it is unnecessary
/// but correct.
pub fn own(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    select(pagemap, range, is_own)
}

/// Like [`own`], without pages that are swapped out.
pub fn resident(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    select(pagemap, range, |entry| {
        entry & PRESENT != 0 && is_own(entry)
    })
}

/// Like [`resident`], with the pages of files.
pub fn present(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    select(pagemap, range, |entry| entry & PRESENT != 0)
}

/// Lists the private pages that were written since [`remove_marks`] was last called for the process.
pub fn marked(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    select(pagemap, range, |entry| entry & MARKED != 0 && is_own(entry))
}

/// Lists the private pages that no userfaultfd protects against writes, also in mappings that are not registered.
pub fn unprotected(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    select(pagemap, range, |entry| {
        entry & PROTECTED == 0 && is_own(entry)
    })
}

/// Removes the marks of all pages of a process. Marks that it sets between a call of [`marked`] and this are lost, so
/// it must not run meanwhile.
pub fn remove_marks(pid: u32) -> io::Result<()> {
    fs::write(format!("/proc/{pid}/clear_refs"), "4")
}

fn is_own(entry: u64) -> bool {
    entry & SWAPPED != 0 || (entry & PRESENT != 0 && entry & FILE_OR_SHARED == 0)
}

fn select(
    pagemap: &File,
    range: Range<u64>,
    wanted: impl Fn(u64) -> bool,
) -> io::Result<Vec<Range<u32>>> {
    let pages = ((range.end - range.start) / PAGE as u64) as usize;
    let first = range.start / PAGE as u64;
    let mut runs: Vec<Range<u32>> = Vec::new();
    let mut bytes = vec![0; ENTRIES.min(pages) * 8];
    for from in (0..pages).step_by(ENTRIES) {
        let count = ENTRIES.min(pages - from);
        let part = &mut bytes[..count * 8];
        pagemap.read_exact_at(part, (first + from as u64) * 8)?;
        for (i, entry) in part.as_chunks::<8>().0.iter().enumerate() {
            if wanted(u64::from_ne_bytes(*entry)) {
                let page = (from + i) as u32;
                push(&mut runs, page..page + 1);
            }
        }
    }
    Ok(runs)
}
