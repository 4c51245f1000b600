//! Finds changed pages of another process with `PAGEMAP_SCAN`. This ioctl on `/proc/PID/pagemap` lists pages by their
//! state and write-protects them in the same step (Linux 6.7, Documentation/admin-guide/mm/pagemap.rst).

use std::{fs::File, io, ops::Range, os::fd::AsRawFd, ptr, slice, sync::LazyLock};

use os::PAGE;

use super::uffd;
use crate::page_set::push;

/// Argument of the ioctl: `struct pm_scan_arg` of linux/fs.h.
#[repr(C)]
struct ScanArg {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    vec: u64,
    vec_len: u64,
    max_pages: u64,
    category_inverted: u64,
    category_mask: u64,
    category_anyof_mask: u64,
    return_mask: u64,
}

/// An entry of the result: `struct page_region` of linux/fs.h.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Region {
    start: u64,
    end: u64,
    categories: u64,
}

/// `_IOWR('f', 16, struct pm_scan_arg)`.
const PAGEMAP_SCAN: libc::c_ulong = (3 << 30)
    | ((size_of::<ScanArg>() as libc::c_ulong) << 16)
    | ((b'f' as libc::c_ulong) << 8)
    | 16;

const WP_MATCHING: u64 = 1 << 0;

const IS_WRITTEN: u64 = 1 << 1;
const IS_FILE: u64 = 1 << 2;
const IS_PRESENT: u64 = 1 << 3;
const IS_SWAPPED: u64 = 1 << 4;

/// Lists the private pages of `range`: pages whose content may differ from the mapped file. `range` consists of
/// page-aligned addresses in the other process, and `pagemap` is that process's `/proc/PID/pagemap`. Returns ascending
/// ranges of page numbers, counted from the start of `range`.
///
/// The kernel's shared page of zeros counts as private. The kernel also uses it where the guest wrote zeros: when it
/// splits a huge page (mm/migrate.c, `try_to_map_unused_to_zeropage`) and when it merges pages (`use_zero_pages`).
///
/// Fails with `ENOTTY` if the kernel does not have `PAGEMAP_SCAN`.
pub fn own(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    select(pagemap, range, IS_PRESENT | IS_SWAPPED, IS_FILE)
}

/// Like [`own`], without pages that are swapped out. All of these are certainly private: a page of the file that was
/// protected and then evicted counts as swapped out, too.
pub fn resident(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    select(pagemap, range, IS_PRESENT, IS_FILE)
}

/// Like [`resident`], with the pages of files.
pub fn present(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    select(pagemap, range, IS_PRESENT, 0)
}

fn select(
    pagemap: &File,
    range: Range<u64>,
    any_of: u64,
    none_of: u64,
) -> io::Result<Vec<Range<u32>>> {
    let request = Request {
        flags: 0,
        // Categories in `inverted` must be absent.
        inverted: none_of,
        mask: none_of,
        any_of,
        answer: IS_PRESENT,
    };
    let mut runs = Vec::new();
    request.walk(pagemap, range.clone(), |row| {
        push(
            &mut runs,
            page_number(row.start, range.start)..page_number(row.end, range.start),
        );
    })?;
    Ok(runs)
}

/// Lists those private pages that are not write-protected: they were written since they were last protected, or were
/// never protected. Protects them in the same step, so the next call finds all later writes. For parameters and result
/// see [`own`].
///
/// Skips mappings that are not registered with a userfaultfd in asynchronous mode. The kernel could report them as an
/// error, but the pages that it had protected until then would be lost. Fails with `ENOTTY` if the kernel does not have
/// `PAGEMAP_SCAN`.
pub fn written_then_protect(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    let mut runs = Vec::new();
    let whole = range.clone();
    for part in candidates(pagemap, range)? {
        let request = Request {
            flags: WP_MATCHING,
            inverted: 0,
            mask: IS_WRITTEN,
            any_of: IS_PRESENT | IS_SWAPPED,
            answer: IS_FILE,
        };
        // Pages of the mapped file are protected as well but not listed. This way the next call does not have to check
        // them again. Pages of zeros are listed, since the guest may have written them (see `own`).
        request.walk(pagemap, part, |row| {
            if row.categories & IS_FILE == 0 {
                push(
                    &mut runs,
                    page_number(row.start, whole.start)..page_number(row.end, whole.start),
                );
            }
        })?;
    }
    Ok(runs)
}

/// Candidates with at most this distance are scanned together, bytes.
const NEAR: u64 = 32 * PAGE as u64;

/// Returns the parts of a range in which pages may have been written. Only these parts are then scanned with
/// [`WP_MATCHING`].
///
/// This matters under KVM: for a scan with [`WP_MATCHING`] the kernel first unmaps the whole range from the guest,
/// whether its pages were written or not. The guest then faults on each of these pages again (fs/proc/task_mmu.c,
/// `do_pagemap_scan`: its notifier covers the whole range).
fn candidates(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
    if !*WRITTEN_ALONE_IS_EXACT {
        return nearby_parts(&WRITTEN_AND_THERE, pagemap, range);
    }

    // The fast request also reports empty entries, and a fork has them between all of its pages.
    let mut parts = Vec::new();
    for rough in nearby_parts(&WRITTEN_ALONE, pagemap, range)? {
        parts.extend(nearby_parts(&WRITTEN_AND_THERE, pagemap, rough)?);
    }
    Ok(parts)
}

/// Returns the answer to `question`, in which parts that are [`NEAR`] each other are joined.
fn nearby_parts(
    question: &Request,
    pagemap: &File,
    range: Range<u64>,
) -> io::Result<Vec<Range<u64>>> {
    let mut parts: Vec<Range<u64>> = Vec::new();
    question.walk(pagemap, range, |row| match parts.last_mut() {
        Some(last) if row.start - last.end <= NEAR => last.end = row.end,
        _ => parts.push(row.start..row.end),
    })?;
    Ok(parts)
}

/// The fastest request: it takes 1.4 ms for 3 GiB, where all others take 27 ms. For this request the kernel checks only
/// the page table entries, and reports unpopulated pages as written. Kernels that answer it incorrectly get
/// [`WRITTEN_AND_THERE`] instead.
const WRITTEN_ALONE: Request = Request {
    flags: 0,
    inverted: 0,
    mask: IS_WRITTEN,
    any_of: 0,
    answer: IS_WRITTEN,
};

const WRITTEN_AND_THERE: Request = Request {
    any_of: IS_PRESENT | IS_SWAPPED,
    ..WRITTEN_ALONE
};

/// Whether the kernel answers [`WRITTEN_ALONE`] correctly for page table entries that are not present, that is, for
/// pages that are swapped out or being migrated.
///
/// Kernels before 2026 read the "protected" bit of such entries at the position that it has in present entries. They
/// may omit a page that was written and is being migrated.
///
/// A guard page shows the difference. Its entry is neither present nor protected, but has the bit at that position set
/// (arch/x86/include/asm/pgtable_64.h, include/linux/swapops.h: `~PTE_MARKER_GUARD` starts at bit 9, and the bit in
/// question is bit 10). Linux before 6.13 has no guard pages and gets the slower request.
static WRITTEN_ALONE_IS_EXACT: LazyLock<bool> = LazyLock::new(|| match try_guard_page() {
    Ok(exact) => exact,
    Err(error) => {
        tracing::info!(%error, "cannot test the kernel's fast memory scan; using the slower one");
        false
    }
});

fn try_guard_page() -> io::Result<bool> {
    const MADV_GUARD_INSTALL: libc::c_int = 102;
    let page = Mapping::new(PAGE)?;
    let uffd = uffd::open()?;
    let pagemap = File::open("/proc/self/pagemap")?;
    uffd::register(&uffd, page.range())?;
    // SAFETY: `page` owns this memory, and nothing uses its content.
    if unsafe { libc::madvise(page.0.as_ptr().cast_mut().cast(), PAGE, MADV_GUARD_INSTALL) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let mut found = false;
    WRITTEN_ALONE.walk(&pagemap, page.range(), |_| found = true)?;
    Ok(found)
}

/// Private anonymous memory of this process, used for tests of the kernel.
struct Mapping(&'static mut [u8]);

impl Mapping {
    fn new(bytes: usize) -> io::Result<Self> {
        // SAFETY: a new mapping at an address that the kernel chooses does not affect existing memory.
        let address = unsafe {
            libc::mmap(
                ptr::null_mut(),
                bytes,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
                -1,
                0,
            )
        };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the memory is mapped and zeroed, and only the returned value refers to it until it is dropped.
        Ok(Self(unsafe {
            slice::from_raw_parts_mut(address.cast(), bytes)
        }))
    }

    fn range(&self) -> Range<u64> {
        let start = self.0.as_ptr() as u64;
        start..start + self.0.len() as u64
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped the memory with this length, and the slice is not used any more.
        unsafe { libc::munmap(self.0.as_mut_ptr().cast(), self.0.len()) };
    }
}

/// A request to the kernel, without the range.
struct Request {
    flags: u64,
    inverted: u64,
    mask: u64,
    any_of: u64,
    answer: u64,
}

impl Request {
    /// Sends the request for `range` and calls `take` for each entry of the result, in ascending order.
    fn walk(
        &self,
        pagemap: &File,
        range: Range<u64>,
        mut take: impl FnMut(Region),
    ) -> io::Result<()> {
        let mut rows = [Region::default(); 1024];
        let mut from = range.start;
        while from < range.end {
            let mut arg = ScanArg {
                size: size_of::<ScanArg>() as u64,
                flags: self.flags,
                start: from,
                end: range.end,
                walk_end: 0,
                vec: rows.as_mut_ptr() as u64,
                vec_len: rows.len() as u64,
                max_pages: 0,
                category_inverted: self.inverted,
                category_mask: self.mask,
                category_anyof_mask: self.any_of,
                return_mask: self.answer,
            };
            // SAFETY: `arg` is a valid pm_scan_arg for the length of the call, and `vec`/`vec_len` describe `rows`,
            // which is neither moved nor read meanwhile.
            let found = unsafe { libc::ioctl(pagemap.as_raw_fd(), PAGEMAP_SCAN, &mut arg) };
            if found < 0 {
                return Err(io::Error::last_os_error());
            }

            let found = &rows[..found as usize];
            found.iter().copied().for_each(&mut take);

            // Do not continue at `walk_end`. The kernel sets it when its own buffer of 512 entries was last full, even
            // if it has scanned further since (fs/proc/task_mmu.c, `do_pagemap_scan`). So it is only correct if `rows`
            // is full.
            if found.len() < rows.len() {
                break;
            }
            let reached = found.last().map_or(0, |row| row.end);
            if reached <= from {
                return Err(io::Error::other("PAGEMAP_SCAN does not advance"));
            }
            from = reached;
        }
        Ok(())
    }
}

fn page_number(address: u64, start: u64) -> u32 {
    ((address - start) / PAGE as u64) as u32
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeSet,
        fs,
        os::fd::OwnedFd,
        path::Path,
        thread,
        time::{Duration, Instant},
    };

    use super::*;
    use crate::record::{self, HOST_BOOT};
    use os::ksm::{Ksm, KsmLock, LOCK_FILE, Pace};

    const MIB: usize = 1 << 20;

    /// Memory of this process. All its pages were written and then protected.
    struct Tracked {
        memory: Mapping,
        pagemap: File,
        _uffd: OwnedFd,
    }

    impl Tracked {
        fn new(bytes: usize, huge: bool) -> Self {
            let memory = Mapping::new(bytes).unwrap();
            let advice = if huge {
                libc::MADV_HUGEPAGE
            } else {
                libc::MADV_NOHUGEPAGE
            };
            // SAFETY: this only gives advice about memory that `memory` owns.
            let result =
                unsafe { libc::madvise(memory.0.as_ptr().cast_mut().cast(), bytes, advice) };
            assert_eq!(result, 0);
            let uffd = uffd::open().unwrap();
            uffd::register(&uffd, memory.range()).unwrap();
            let tracked = Self {
                memory,
                pagemap: File::open("/proc/self/pagemap").unwrap(),
                _uffd: uffd,
            };
            tracked.memory.0.fill(1);
            let all = bytes / PAGE;
            assert_eq!(tracked.scan(), vec![0..all as u32]);
            assert_eq!(tracked.scan(), vec![]);
            tracked
        }

        fn write(&mut self, page: usize, value: u8) {
            self.memory.0[page * PAGE..(page + 1) * PAGE].fill(value);
        }

        fn scan(&self) -> Vec<Range<u32>> {
            written_then_protect(&self.pagemap, self.memory.range()).unwrap()
        }
    }

    /// The kernel returns its results in parts: internally 512 entries, and 1,024 per call.
    #[test]
    fn every_page_that_was_written_is_listed_once_and_in_order() {
        let mut tracked = Tracked::new(32 * MIB, false);
        for count in [
            1, 511, 512, 513, 800, 1023, 1024, 1025, 1537, 1600, 2047, 2048,
        ] {
            // First with so much distance that each page is a part of its own, then so close that all are in one part.
            for step in [33, 2] {
                let pages: Vec<usize> = (0..count)
                    .map(|i| i * step)
                    .take_while(|page| *page < 8192)
                    .collect();
                for page in &pages {
                    tracked.write(*page, 2);
                }
                let expected: Vec<_> = pages
                    .iter()
                    .map(|page| *page as u32..*page as u32 + 1)
                    .collect();
                assert_eq!(tracked.scan(), expected, "{count} pages, one in {step}");
                assert_eq!(
                    tracked.scan(),
                    vec![],
                    "{count} pages, one in {step}, second scan"
                );
            }
        }
    }

    /// KSM replaces pages of zeros by the kernel's shared page. They must still be listed, since the guest wrote them.
    #[test]
    fn zeros_that_were_written_are_listed_after_the_kernel_shared_their_page() {
        let mut tracked = Tracked::new(4 * MIB, false);
        tracked.memory.0.fill(2);
        let zeroed: BTreeSet<u32> = (0..(4 * MIB / PAGE) as u32).step_by(4).collect();
        for page in &zeroed {
            tracked.write(*page as usize, 0);
        }
        // SAFETY: this only gives advice about memory that `tracked` owns.
        let result = unsafe {
            let memory = &tracked.memory.0;
            libc::madvise(
                memory.as_ptr().cast_mut().cast(),
                memory.len(),
                libc::MADV_MERGEABLE,
            )
        };
        assert_eq!(result, 0);
        let ksm = Ksm::of_host().unwrap();
        let host_boot = record::host_boot(Path::new(HOST_BOOT)).unwrap();
        let (mut lock, found) = loop {
            if let Some(mut lock) = KsmLock::take(Path::new(LOCK_FILE), &host_boot).unwrap() {
                let found = lock.found().unwrap();
                break (lock, found.unwrap_or_else(|| ksm.settings().unwrap()));
            }
            thread::sleep(Duration::from_millis(20));
        };
        lock.keep(&found).unwrap();
        ksm.set_pace(Pace::Steady {
            pages: 10_000,
            sleep_ms: 0,
        })
        .unwrap();
        let shared = || {
            let entries = fs::read_to_string("/proc/self/ksm_stat").unwrap();
            let count = entries
                .lines()
                .find_map(|line| line.strip_prefix("ksm_zero_pages "));
            count.unwrap().parse::<usize>().unwrap()
        };
        let timeout = Instant::now() + Duration::from_secs(30);
        while shared() < zeroed.len() && Instant::now() < timeout {
            thread::sleep(Duration::from_millis(20));
        }
        let enough = shared() >= zeroed.len();
        ksm.restore(&found).unwrap();
        lock.clear().unwrap();
        assert!(enough, "the kernel shared {} pages", shared());
        let found: BTreeSet<u32> = tracked.scan().into_iter().flatten().collect();
        let missed: Vec<_> = zeroed.difference(&found).collect();
        assert!(
            missed.is_empty(),
            "missed {} of {}",
            missed.len(),
            zeroed.len()
        );
    }
}
