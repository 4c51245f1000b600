//! The file of the running program.

use std::{env, io, path::PathBuf};

/// Like [`env::current_exe`], which needs `/proc` on Linux. Without it, the working directory must not have changed.
pub fn own_path() -> io::Result<PathBuf> {
    match env::current_exe() {
        #[cfg(target_os = "linux")]
        Err(error) => executed_path().ok_or(error)?.canonicalize(),
        found => found,
    }
}

/// The path that was passed to execve(2).
#[cfg(target_os = "linux")]
fn executed_path() -> Option<PathBuf> {
    use std::{
        ffi::{CStr, OsStr},
        os::unix::ffi::OsStrExt as _,
    };

    // SAFETY: the call has no conditions.
    let address = unsafe { libc::getauxval(libc::AT_EXECFN) };
    if address == 0 {
        return None;
    }
    // SAFETY: the kernel has put this string on the first stack, where it stays.
    let path = unsafe { CStr::from_ptr(address as *const libc::c_char) };
    Some(OsStr::from_bytes(path.to_bytes()).into())
}
