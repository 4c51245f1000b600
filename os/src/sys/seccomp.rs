//! Whether the kernel can filter system calls.

use std::{io, ptr};

/// False under translators of programs, such as Rosetta and qemu-user.
pub fn has_filters() -> bool {
    // SAFETY: the call reads its filter through the pointer, and fails for a null pointer. It then changes nothing.
    let result = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            0,
            ptr::null::<libc::sock_fprog>(),
        )
    };
    result < 0 && io::Error::last_os_error().raw_os_error() == Some(libc::EFAULT)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_host_of_tests_has_filters() {
        assert!(super::has_filters());
    }
}
