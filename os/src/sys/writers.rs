//! Asks the kernel whether anybody can still write to a file. It grants a read lease only if nobody can: see fcntl(2).

use std::{
    fs::File,
    io,
    os::{fd::AsRawFd as _, unix::fs::MetadataExt as _},
};

use rustix::{process::Uid, thread::set_thread_res_uid};

use super::spawn::forbid_core_dumps;
use crate::jail::on_new_thread;

/// Chooses the signal that announces a broken lease. The crate `libc` lacks this command.
const F_SETSIG: libc::c_int = 10;

/// Returns whether any process has `file` open for writing. Shared mappings count, and so do descriptors that wait in a
/// socket. `file` itself must be open for reading only.
///
/// # Errors
/// [`io::ErrorKind::Unsupported`] if the file system or the host has no leases.
pub fn has_writers(file: &File) -> io::Result<bool> {
    match is_lease_refused(file) {
        // Containers lack CAP_LEASE. The file's owner gets the same answer without it.
        Err(error) if error.raw_os_error() == Some(libc::EACCES) => on_new_thread(|| {
            set_thread_res_uid(None, Uid::from_raw(file.metadata()?.uid()), None)?;
            forbid_core_dumps()?;
            is_lease_refused(file)
        }),
        answer => answer,
    }
}

fn is_lease_refused(file: &File) -> io::Result<bool> {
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

#[cfg(test)]
mod tests {
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    use super::*;

    #[test]
    fn writers_of_another_users_file_are_found_without_the_capability() {
        let (writer, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        std::os::unix::fs::chown(&path, Some(65534), None).unwrap();
        let reader = File::open(&path).unwrap();

        let mut sets = capabilities(None).unwrap();
        sets.effective.remove(CapabilitySet::LEASE);
        set_capabilities(None, sets).unwrap();

        assert!(has_writers(&reader).unwrap());
        drop(writer);
        assert!(!has_writers(&reader).unwrap());
    }
}
