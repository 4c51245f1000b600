//! What `/proc` says about the thread that has made a request.

use std::{fs, iter::successors};

fn status_field(thread: u32, name: &str, radix: u32) -> Option<u64> {
    let status = fs::read(format!("/proc/{thread}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    u64::from_str_radix(value.trim(), radix).ok()
}

/// The kernel shows every signal that ends a process as a SIGKILL for each of its threads.
pub fn is_killed(thread: u32) -> bool {
    status_field(thread, "SigPnd:", 16)
        .is_some_and(|pending| pending & (1 << (libc::SIGKILL - 1)) != 0)
}

/// Returns the thread's process, and the ancestors of that.
pub fn lineage(thread: u32) -> impl Iterator<Item = u32> {
    let id = |thread, name| {
        status_field(thread, name, 10)
            .map(|id| id as u32)
            .filter(|id| *id != 0)
    };
    successors(id(thread, "Tgid:"), move |process| id(*process, "PPid:"))
}

/// Whether the thread has a descriptor of the file with this inode number. Linux tells that since 5.14.
pub fn has_open(thread: u32, inode: u64) -> bool {
    let line = format!("\nino:\t{inode}\n");
    let mut descriptors = fs::read_dir(format!("/proc/{thread}/fdinfo"))
        .into_iter()
        .flatten()
        .flatten();
    descriptors.any(|entry| fs::read_to_string(entry.path()).is_ok_and(|text| text.contains(&line)))
}
