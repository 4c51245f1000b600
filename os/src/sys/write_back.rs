//! Writes a part of a file from the page cache to disk.

use std::{fs::File, io, os::fd::AsRawFd as _};

/// Writes the changed pages in `length` bytes from `offset` to disk and waits for the result. This does not include the
/// file's size and extents: call `fdatasync` afterwards.
pub fn write_back(file: &File, offset: i64, length: i64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the descriptor is open while `file` is borrowed, and the call does not access our memory.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), offset, length, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Does what closing `file` would do, and returns its error. A network file system sends the written data then.
pub fn flush(file: &File) -> io::Result<()> {
    let copy = std::os::fd::IntoRawFd::into_raw_fd(file.try_clone()?);
    // SAFETY: nothing else owns the descriptor.
    if unsafe { libc::close(copy) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
