//! Asks the kernel whether anybody can still write to a file. It grants a read lease only if nobody can: see fcntl(2).

use std::{fs::File, io, os::fd::AsRawFd as _};

/// Chooses the signal that announces a broken lease. The crate `libc` lacks this command.
const F_SETSIG: libc::c_int = 10;

/// Returns whether any process has `file` open for writing. Shared mappings count, and so do descriptors that wait in a
/// socket. `file` itself must be open for reading only.
///
/// # Errors
/// [`io::ErrorKind::Unsupported`] if the file system or the host has no leases.
pub fn has_writers(file: &File) -> io::Result<bool> {
    // The default signal would end this process if somebody opened the file for writing meanwhile.
    control(file, F_SETSIG, libc::SIGURG)?;

    match control(file, libc::F_SETLEASE, libc::F_RDLCK) {
        Ok(()) => control(file, libc::F_SETLEASE, libc::F_UNLCK).map(|()| false),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            Err(io::ErrorKind::Unsupported.into())
        }
        Err(error) => Err(error),
    }
}

fn control(file: &File, command: libc::c_int, argument: libc::c_int) -> io::Result<()> {
    // SAFETY: both commands take a number, and access no memory.
    if unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
