//! What `/proc` says about the thread that has made a request.

use std::{fs, iter::successors};

use fp_guest::processes::Process;

/// The kernel shows every signal that ends a process as a SIGKILL for each of its threads.
pub fn is_killed(thread: u32) -> bool {
    Process(thread).has_signal("SigPnd:", libc::SIGKILL)
}

/// Returns the thread's process and its ancestors.
pub fn lineage(thread: u32) -> impl Iterator<Item = u32> {
    successors(Process(thread).related("Tgid:"), |process| {
        process.related("PPid:")
    })
    .map(|process| process.0)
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
