//! The dispositions of signals.

use std::{io, mem, ptr};

/// True if this process ignores a signal, as it does SIGHUP under `nohup`.
pub fn is_ignored(signal: i32) -> io::Result<bool> {
    // SAFETY: `sigaction` consists of integers, so zeros are valid. Without a new action, the call only fills it.
    let (result, action) = unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        (
            libc::sigaction(signal, ptr::null(), &raw mut action),
            action,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(action.sa_sigaction == libc::SIG_IGN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rust_programs_ignore_only_broken_pipes() {
        assert!(is_ignored(libc::SIGPIPE).unwrap());
        assert!(!is_ignored(libc::SIGALRM).unwrap());
        assert!(is_ignored(1000).is_err());
    }
}
