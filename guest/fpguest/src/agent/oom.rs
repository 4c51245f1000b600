//! Keeps the agent alive when the guest runs out of memory, and finds out which processes were killed.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
};

use fp_guest::channel::message::OOM_VICTIMS;

/// Tells the kernel never to kill this process. Its programs lose that: see [`super::kernel::as_ordinary_process`].
pub fn protect() -> io::Result<()> {
    fs::write("/proc/self/oom_score_adj", "-1000")
}

/// Returns the number of killed processes, and the last of them that are still in the kernel's log.
pub fn kills() -> (u64, Vec<String>) {
    let counters = fs::read_to_string("/proc/vmstat").unwrap_or_default();
    let count = counters
        .lines()
        .find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok());
    match count {
        None | Some(0) => (0, Vec::new()),
        Some(count) => (count, victims().unwrap_or_default()),
    }
}

fn victims() -> io::Result<Vec<String>> {
    let mut log = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/kmsg")?;
    let mut record = [0; 8192];
    let mut all = Vec::new();
    // Each read returns one record.
    while let Ok(length @ 1..) = log.read(&mut record) {
        // The words are near the start, and a long search would make the host wait.
        let start = &record[..length.min(120)];
        all.extend(victim(&String::from_utf8_lossy(start)));
    }
    Ok(all.split_off(all.len().saturating_sub(OOM_VICTIMS)))
}

fn victim(record: &str) -> Option<String> {
    let (pid, rest) = record.split_once("Killed process ")?.1.split_once(" (")?;
    Some(format!("{} ({pid})", rest.split_once(") total-vm")?.0))
}
