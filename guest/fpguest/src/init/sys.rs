//! Functions of the first process that have no safe wrapper: signals, sessions and
//! namespaces. All of its unsafe code is in this file.

use std::{
    fs::File,
    io,
    mem::MaybeUninit,
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    process::Command,
    ptr,
    time::Duration,
};

use fp_guest::container::EntryPoint;
use rustix::{
    mount::{MountFlags, mount},
    process::{Pid, ioctl_tiocsctty, setsid},
    stdio::stdin,
};

/// The signal that starts the entry point of a container image. Other programs ignore it.
pub const START: i32 = libc::SIGWINCH;

/// The signals to wait for: the end of a child process, and requests to start or to shut down.
const AWAITED: [i32; 8] = [
    START,
    EntryPoint::CHANGED,
    EntryPoint::RESTART,
    libc::SIGCHLD,
    libc::SIGINT,
    libc::SIGTERM,
    libc::SIGUSR1,
    libc::SIGUSR2,
];

/// A set of blocked signals. They stay pending until [`Signals::wait`] takes them.
pub struct Signals(libc::sigset_t);

impl Signals {
    /// Blocks the signals, so that none is lost from now on.
    pub fn block() -> Self {
        let mut set = no_signals();
        for signal in AWAITED {
            // SAFETY: the set was initialized above, and all signal numbers are valid.
            unsafe { libc::sigaddset(&raw mut set, signal) };
        }
        // SAFETY: the set is initialized, and a null pointer is allowed for the previous mask.
        unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, ptr::null_mut()) };
        Self(set)
    }

    /// Returns the next signal. Returns `None` after `at_most`, or earlier if the call is
    /// interrupted.
    pub fn wait(&self, at_most: Option<Duration>) -> Option<i32> {
        let timeout = at_most.map(|time| libc::timespec {
            tv_sec: libc::time_t::try_from(time.as_secs()).unwrap_or(libc::time_t::MAX),
            tv_nsec: time.subsec_nanos().into(),
        });
        let timeout = timeout.as_ref().map_or(ptr::null(), ptr::from_ref);
        // SAFETY: the set is initialized, a null pointer is allowed for the signal's details, and
        // `timeout` is null or valid until the call returns.
        let signal = unsafe { libc::sigtimedwait(&raw const self.0, ptr::null_mut(), timeout) };
        (signal > 0).then_some(signal)
    }
}

fn no_signals() -> libc::sigset_t {
    let mut set = MaybeUninit::uninit();
    // SAFETY: sigemptyset initializes the set, and cannot fail with a valid pointer.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        set.assume_init()
    }
}

/// Makes a program the leader of a new session with no signals blocked. If its standard input is a
/// terminal, that becomes the controlling terminal.
pub fn lead_session(command: &mut Command) -> &mut Command {
    let none = no_signals();
    // SAFETY: between fork and exec, `enter_session` only makes system calls and uses no shared memory.
    unsafe { command.pre_exec(move || enter_session(&none)) }
}

fn enter_session(blocked: &libc::sigset_t) -> io::Result<()> {
    // SAFETY: the set is initialized, and a null pointer is allowed for the previous mask.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, blocked, ptr::null_mut()) };
    setsid()?;
    // This fails if standard input is not a terminal, or if the terminal already belongs to
    // another session. The program then runs without a controlling terminal.
    let _none = ioctl_tiocsctty(stdin());
    Ok(())
}

/// Starts the first process of a new PID namespace, and mounts that namespace's `/proc` over the old one. Later
/// children of this process start in it, too. The program inherits the blocked signals, so none is lost.
pub fn spawn_in_new_pid_namespace(command: &mut Command) -> io::Result<Pid> {
    // SAFETY: this flag changes nothing in the calling process itself.
    if unsafe { libc::unshare(libc::CLONE_NEWPID) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: between fork and exec, the closure only makes a system call.
    unsafe { command.pre_exec(|| Ok(mount(c"proc", c"/proc", c"proc", DATA, None)?)) };
    let child = command.spawn()?;
    Ok(Pid::from_child(&child))
}

/// Sends a signal, which may be a real-time signal, to the process of a directory in `/proc`. Returns whether that succeeded.
pub fn send(process: &File, signal: i32) -> bool {
    let (process, details) = (process.as_raw_fd(), ptr::null::<libc::siginfo_t>());
    // SAFETY: without details, the call accesses no memory.
    unsafe { libc::syscall(libc::SYS_pidfd_send_signal, process, signal, details, 0) == 0 }
}

/// Flags for file systems without programs and devices.
pub const DATA: MountFlags = MountFlags::NOSUID
    .union(MountFlags::NODEV)
    .union(MountFlags::NOEXEC);
