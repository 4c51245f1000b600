//! Tells with one `stat` that nothing has written to a file since it was compared with its hash.
//!
//! The stamp is a modification time in whole seconds. A write or a truncation sets the exact time, and so breaks it.

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use super::hash::Sha256;

pub fn stamp(file: &File) -> io::Result<()> {
    let seconds = file.metadata()?.mtime().max(0).unsigned_abs();
    file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds))
}

/// False for a missing file, and for the link to one that is still arriving.
pub fn is_stamped(path: &Path) -> bool {
    path.symlink_metadata()
        .is_ok_and(|file| file.is_file() && file.mtime_nsec() == 0)
}

/// Returns whether a file has this hash, and stamps it if so.
pub fn verify(path: &Path, sha256: &[u8; 32]) -> io::Result<bool> {
    let file = File::open(path)?;
    let is_intact = Sha256::of_file(&file)? == *sha256;
    if is_intact {
        stamp(&file)?;
    }
    Ok(is_intact)
}
