//! Creates a program's process as vfork(2) does: it borrows the agent's memory until it executes the program.
//!
//! `std::process::Command` would copy the agent's address space, because it cannot otherwise change the user or the OOM
//! score. The agent would then also take a page fault for each page that it writes next.

use std::{
    ffi::{CString, c_char, c_int, c_uint, c_void},
    io,
    os::fd::BorrowedFd,
    ptr,
};

use rustix::{
    io::{Errno, retry_on_intr},
    process::{Pid, WaitOptions, chdir, ioctl_tiocsctty, setpgid, setsid, waitpid},
    stdio::{dup2_stderr, dup2_stdin, dup2_stdout, stdin},
};

use crate::agent::kernel::{self, Credentials};

/// The size of the new process's stack in bytes, without room for the arguments.
const STACK: usize = 32 << 10;

/// A program, in the form that the system calls take.
pub(super) struct Launch {
    /// The files to try, in order. Each path contains a slash.
    pub paths: Vec<CString>,
    pub arguments: Vec<CString>,
    /// Variables as `NAME=VALUE`.
    pub environment: Vec<CString>,
    pub folder: CString,
    /// Absent for root, which the agent already is.
    pub credentials: Option<Credentials>,
    /// Whether standard input becomes the terminal of a new session.
    pub has_terminal: bool,
    /// Whether the process may have to wait for a volume before it executes the program.
    pub has_volumes: bool,
}

/// What the new process shares with the agent. That process must not allocate, lock or panic.
struct Handover<'a> {
    launch: &'a Launch,
    streams: [BorrowedFd<'a>; 3],
    arguments: Vec<*const c_char>,
    environment: Vec<*const c_char>,
    failure: Option<Errno>,
}

impl Launch {
    /// Starts the program as the leader of a process group, with these standard streams. The caller must reap it.
    pub fn spawn(&self, streams: [BorrowedFd<'_>; 3]) -> io::Result<Pid> {
        let mut handover = Handover {
            launch: self,
            streams,
            arguments: pointers(&self.arguments),
            environment: pointers(&self.environment),
            failure: None,
        };
        // For a script without `#!`, execvpe copies the list of arguments to the stack.
        let mut stack =
            Box::<[u128]>::new_uninit_slice(STACK / size_of::<u128>() + self.arguments.len());
        let top = stack.as_mut_ptr_range().end;

        let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
        // SAFETY: the stack is aligned. This thread sleeps until the process no longer uses it or `handover`.
        let result = unsafe { libc::clone(enter, top.cast(), flags, (&raw mut handover).cast()) };
        let pid = Pid::from_raw(result.max(0)).ok_or_else(io::Error::last_os_error)?;

        if let Some(failure) = handover.failure {
            retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()))?;
            return Err(failure.into());
        }
        Ok(pid)
    }
}

fn pointers(strings: &[CString]) -> Vec<*const c_char> {
    strings
        .iter()
        .map(|string| string.as_ptr())
        .chain([ptr::null()])
        .collect()
}

/// The first function of the new process. Returns its exit code if the program cannot be executed.
extern "C" fn enter(handover: *mut c_void) -> c_int {
    // SAFETY: `spawn` passes a `Handover`, and sleeps meanwhile.
    let handover = unsafe { &mut *handover.cast::<Handover<'_>>() };
    handover.failure = Some(match handover.prepare() {
        Ok(()) => handover.execute(),
        Err(failure) => failure,
    });
    libc::EXIT_FAILURE
}

/// Closes all but the standard streams, so that a waiting process does not keep the pipes of other programs open.
/// Before Linux 5.9, they stay open until the program is executed.
fn close_inherited() {
    // SAFETY: the new process has its own table of descriptors, and no longer uses these.
    unsafe { libc::syscall(libc::SYS_close_range, 3, c_uint::MAX, 0) };
}

impl Handover<'_> {
    fn prepare(&self) -> Result<(), Errno> {
        let [input, output, errors] = self.streams;
        dup2_stdin(input)?;
        dup2_stdout(output)?;
        dup2_stderr(errors)?;
        if self.launch.has_volumes {
            close_inherited();
        }
        chdir(self.launch.folder.as_c_str())?;

        if self.launch.has_terminal {
            setsid()?;
            ioctl_tiocsctty(stdin())?;
        } else {
            setpgid(None, None)?;
        }

        // Rust's runtime ignores this signal, which the program would inherit.
        // SAFETY: this installs no handler, and the process has its own table of handlers.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
        kernel::drop_oom_protection();
        self.launch
            .credentials
            .as_ref()
            .map_or(Ok(()), Credentials::assume)
    }

    /// Searches as execvp(3) does, which would use the agent's `PATH` instead of the program's.
    fn execute(&self) -> Errno {
        let mut failure = Errno::NOENT;
        for path in &self.launch.paths {
            // SAFETY: both lists end with a null pointer, and `launch` owns their strings.
            unsafe {
                libc::execvpe(
                    path.as_ptr(),
                    self.arguments.as_ptr(),
                    self.environment.as_ptr(),
                )
            };
            match Errno::from_io_error(&io::Error::last_os_error()) {
                None
                | Some(
                    Errno::NOENT | Errno::NOTDIR | Errno::STALE | Errno::NODEV | Errno::TIMEDOUT,
                ) => {}
                Some(Errno::ACCESS) => failure = Errno::ACCESS,
                Some(other) => return other,
            }
        }
        failure
    }
}
