//! Memory use of one process: private, shared, and saved by KSM.
//!
//! The numbers come from counters that the kernel maintains anyway. Reading them takes microseconds, regardless of how
//! much memory is mapped.

use std::{fs, io};

use os::{PAGE, files::if_there};

use crate::{preload, sparse::allocated_bytes};

/// Kernel memory for each page that KSM scans, bytes (`struct ksm_rmap_item`).
const SCAN_ITEM: u64 = 64;

/// Memory use of a process, bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Footprint {
    /// Private memory: what the host would gain if the process ended.
    pub private: u64,
    /// Memory mapped from files that other processes map as well: pages of a base, programs and libraries.
    pub shared: u64,
    /// Pages that KSM merged with equal pages.
    pub merged: u64,
    /// Kernel memory that KSM needs to track the process's pages.
    pub merge_cost: u64,
}

/// Reads the memory use of process `pid`. Fails with `NotFound` or `ESRCH` if the process has ended.
pub fn of(pid: u32) -> io::Result<Footprint> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    // The file does not exist before Linux 6.1 and in kernels without KSM.
    let ksm = if_there(fs::read_to_string(format!("/proc/{pid}/ksm_stat")))?.unwrap_or_default();
    // The counters do not show which process owns shared memory, and miss what it has not accessed since it was sealed.
    let shared_memory = preload::shared_descriptor(pid)?
        .map(|number| fs::metadata(format!("/proc/{pid}/fd/{number}")));
    let shared_memory = shared_memory
        .transpose()?
        .map(|file| allocated_bytes(&file));
    Ok(parse(&status, &ksm, shared_memory))
}

/// `own_shared` is the size of the shared memory that the process was booted on.
fn parse(status: &str, ksm: &str, own_shared: Option<u64>) -> Footprint {
    let merged = number(ksm, "ksm_merging_pages ") * PAGE as u64;
    let zeros = number(ksm, "ksm_zero_pages ") * PAGE as u64;
    Footprint {
        // `RssAnon` includes merged pages. Merged pages of zeros are not part of it.
        private: bytes(status, "RssAnon:").saturating_sub(merged) + own_shared.unwrap_or(0),
        shared: bytes(status, "RssFile:")
            + own_shared.map_or_else(|| bytes(status, "RssShmem:"), |_| 0),
        merged: merged + zeros,
        merge_cost: number(ksm, "ksm_rmap_items ") * SCAN_ITEM,
    }
}

/// Reads a line with a size in KiB.
fn bytes(text: &str, name: &str) -> u64 {
    number(text, name) << 10
}

/// Returns the number in the line that begins with `name`, or 0.
fn number(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|line| line.strip_prefix(name))
        .and_then(|rest| rest.split_whitespace().next()?.parse().ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_read() {
        let status = "Name:\tq\nRssAnon:\t   100 kB\nRssFile:\t    20 kB\nRssShmem:\t     4 kB\n";
        let ksm =
            "ksm_rmap_items 20\nksm_zero_pages 0\nksm_merging_pages 5\nksm_process_profit 19200\n";
        assert_eq!(
            parse(status, ksm, None),
            Footprint {
                private: 80 << 10,
                shared: 24 << 10,
                merged: 20 << 10,
                merge_cost: 1280,
            }
        );
        let booted = parse(status, "", Some(8 << 10));
        assert_eq!((booted.private, booted.shared), (108 << 10, 20 << 10));
    }

    #[test]
    fn this_process_has_memory_of_its_own() {
        let own = of(std::process::id()).unwrap();
        assert!(own.private > 1 << 16 && own.shared > 1 << 16, "{own:?}");
        let gone = of(u32::MAX >> 1).unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    }
}
