//! name_to_handle_at(2).

use std::{fs::File, io, os::fd::AsRawFd as _};

const MAX_BYTES: usize = 128;

#[repr(C)]
struct FileHandle {
    length: libc::c_uint,
    kind: libc::c_int,
    bytes: [u8; MAX_BYTES],
}

/// Returns the bytes by which the file system knows `file`. Unlike an inode number, they are not used again for a later
/// file. Not every file system has them.
pub fn of(file: &File) -> io::Result<Vec<u8>> {
    let mut handle = FileHandle {
        length: MAX_BYTES as libc::c_uint,
        kind: 0,
        bytes: [0; MAX_BYTES],
    };
    let mut mount: libc::c_int = 0;
    // SAFETY: the call writes only to `mount` and to `handle`, which states its capacity.
    let result = unsafe {
        libc::syscall(
            libc::SYS_name_to_handle_at,
            file.as_raw_fd(),
            c"".as_ptr(),
            &raw mut handle,
            &raw mut mount,
            libc::AT_EMPTY_PATH,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(handle.bytes[..handle.length as usize].to_vec())
}
