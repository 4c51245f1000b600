//! Takes descriptors of kernel objects from another process.

use std::{
    fs, io,
    os::fd::{BorrowedFd, OwnedFd},
};

use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

/// Duplicates the descriptor of process `pid` whose link in `/proc` reads `name`. Returns `None` if it has none.
pub fn find(pid: u32, pidfd: BorrowedFd<'_>, name: &str) -> io::Result<Option<OwnedFd>> {
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let entry = entry?;
        // The process may close a descriptor during the search. Its link is then gone.
        if fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == name)
            && let Ok(number) = entry.file_name().to_string_lossy().parse()
        {
            return Ok(Some(pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty())?));
        }
    }
    Ok(None)
}
