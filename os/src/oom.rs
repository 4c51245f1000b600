//! The kernel's out-of-memory (OOM) killer: sets which processes it kills first, and finds out whether it killed a
//! process.
//!
//! A process that was killed does not report the reason. Its control group counts kills caused by the group's own
//! memory limit. For all other kills the kernel's log names the process. If neither can be read, no cause is reported.

use std::{
    fs::File,
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
};

use rustix::time::{ClockId, clock_gettime};

/// OOM score of the agent: killed last. All scores are added to the share of memory that a process uses, in
/// thousandths.
pub const AGENT: i32 = -900;
/// OOM score of a booted VM. Its state exists nowhere else.
pub const BOOTED: i32 = 200;
/// OOM score of a fork. Its snapshot can be forked again.
pub const FORK: i32 = 500;
/// OOM score of a process whose guest has not run yet. Killing the process loses nothing.
pub const WAITING: i32 = 900;

/// Searches the kernel's log for an OOM kill of process `pid`. Ignores entries from before the process started;
/// `started` is its start time in clock ticks since the host's boot. Fails if the log cannot be read.
pub fn killed(pid: u32, started: u64) -> io::Result<Option<Cause>> {
    let mut log = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/kmsg")?;
    let started_us =
        (started * 1_000_000 / rustix::param::clock_ticks_per_second()).saturating_sub(slept_us());
    // Larger than the longest record.
    let mut record = [0; 8192];
    let mut found = None;
    loop {
        let length = match log.read(&mut record) {
            Ok(0) => return Ok(found),
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(found),
            // The record was overwritten during the read. The next read returns the oldest record that still exists.
            Err(error) if error.raw_os_error() == Some(libc::EPIPE) => continue,
            Err(error) => return Err(error),
        };
        let text = String::from_utf8_lossy(&record[..length]);
        if let Some(cause) = names(&text, pid, started_us) {
            found = Some(cause);
        }
    }
}

/// Returns how long the host was suspended since its boot. Process start times include this time, timestamps in the log
/// do not.
fn slept_us() -> u64 {
    clock_us(ClockId::Boottime).saturating_sub(clock_us(ClockId::Monotonic))
}

fn clock_us(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

/// Why the kernel killed a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The host was out of memory.
    Host,
    /// A control group of the process had reached its memory limit.
    Group,
}

impl std::fmt::Display for Cause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Host => "out-of-memory: the kernel ended it because the host had no memory left",
            Self::Group => {
                "out-of-memory: the kernel ended it because its memory limit, or that of a group around it, was reached"
            }
        })
    }
}

/// Parses a record of the kernel's log (Documentation/ABI/testing/dev-kmsg). Returns the cause if the record reports
/// the kill of process `pid`.
fn names(record: &str, pid: u32, not_before_us: u64) -> Option<Cause> {
    let (head, text) = record.split_once(';')?;
    let at: u64 = head.split(',').nth(2)?.parse().ok()?;
    // Tolerates 1 s of difference between the two clocks.
    if at + 1_000_000 < not_before_us {
        return None;
    }
    let (before, rest) = text.split_once("illed process ")?;
    let number: u32 = rest.split(' ').next()?.parse().ok()?;
    (number == pid).then(|| {
        if before.contains("emory cgroup") {
            Cause::Group
        } else {
            Cause::Host
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_words_are_read() {
        let host =
            "3,100,50000000,-;Out of memory: Killed process 123 (qemu-system-x86) total-vm:1kB\n";
        assert_eq!(names(host, 123, 40_000_000), Some(Cause::Host));
        assert_eq!(names(host, 12, 0), None);
        assert_eq!(names(host, 123, 52_000_000), None, "an earlier process");
        let group = "3,1,5,-;Memory cgroup out of memory: Killed process 7 (q) total-vm:1kB";
        assert_eq!(names(group, 7, 0), Some(Cause::Group));
        assert_eq!(names("6,1,5,-;usb 1-1: new device", 7, 0), None);
        assert_eq!(names("Killed process 7 (q)", 7, 0), None);
    }

    #[test]
    fn this_process_was_not_killed() {
        match killed(std::process::id(), 0) {
            Ok(cause) => assert_eq!(cause, None),
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::PermissionDenied),
        }
    }
}
