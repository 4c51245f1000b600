//! Reads many pages of another process at once with `process_vm_readv`, without stopping the process.

use std::io;

use os::PAGE;

/// Maximum number of parts in one call (`UIO_MAXIOV`).
const MAX_PARTS: usize = 1024;

/// Reads memory of process `pid`. Each part is an address in that process and the buffer for its bytes. Fails unless
/// all parts are read completely.
pub fn read(pid: u32, parts: &mut [(u64, &mut [u8])]) -> io::Result<()> {
    for group in parts.chunks_mut(MAX_PARTS) {
        let mut total_bytes = 0;
        let mut local = Vec::with_capacity(group.len());
        let mut remote = Vec::with_capacity(group.len());
        for (address, bytes) in group.iter_mut() {
            total_bytes += bytes.len();
            remote.push(libc::iovec {
                iov_base: *address as *mut libc::c_void,
                iov_len: bytes.len(),
            });
            local.push(libc::iovec {
                iov_base: bytes.as_mut_ptr().cast(),
                iov_len: bytes.len(),
            });
        }

        // SAFETY: every local iovec describes a mutable slice that is borrowed for the length of the call, and no two
        // of them overlap (they are distinct `&mut`). The kernel checks the remote addresses.
        let got = unsafe {
            libc::process_vm_readv(
                pid as libc::pid_t,
                local.as_ptr(),
                local.len() as libc::c_ulong,
                remote.as_ptr(),
                remote.len() as libc::c_ulong,
                0,
            )
        };
        if got < 0 {
            return Err(io::Error::last_os_error());
        }
        if got as usize != total_bytes {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("read {got} of {total_bytes} bytes of process {pid}'s memory"),
            ));
        }
    }
    Ok(())
}

/// Returns whether a page contains only zeros.
pub fn is_zero(page: &[u8]) -> bool {
    debug_assert_eq!(page.len() % PAGE, 0);
    // Compares the page with itself, shifted by one byte. This compiles to `memcmp` and is the fastest safe way.
    page.first().is_none_or(|first| *first == 0) && page[..page.len() - 1] == page[1..]
}
