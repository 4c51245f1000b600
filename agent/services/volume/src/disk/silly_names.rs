//! The names that NFS gives to files that are deleted while a request uses them. Linux calls this a *silly rename*.
//!
//! Such a name goes when the request ends, or never if its host fails first. Guests must not notice it.

use std::{
    fs::File,
    io, thread,
    time::{Duration, Instant},
};

use rustix::{fs::DirEntry, io::Errno};

use super::beneath::{self, errno};

/// How long to wait for the end of this server's requests.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// False for a guest's copy of such a file, because the name contains the inode number.
pub fn is_silly(entry: &DirEntry) -> bool {
    let name = entry.file_name().to_bytes();
    name.strip_prefix(b".nfs")
        .is_some_and(|digits| digits.starts_with(format!("{:016x}", entry.ino()).as_bytes()))
}

/// Empties a folder that has only silly names. Fails with `ENOTEMPTY` at any other name.
pub fn clear(folder: &File) -> io::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    for entry in beneath::entries(folder)? {
        let entry = entry?;
        if !is_silly(&entry) {
            return Err(Errno::NOTEMPTY.into());
        }

        while let Err(error) = beneath::remove_file(folder, entry.file_name()) {
            if errno(&error) != Errno::BUSY || Instant::now() > deadline {
                return Err(error);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}
