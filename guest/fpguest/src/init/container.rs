//! The PID namespace of a container image, in which its entry point is process 1.
//!
//! All other programs run in this namespace, also the agent, and `/proc` shows it. So process ids mean the same to all
//! of them. The kernel kills them when the entry point ends. A new agent then tells the host the exit code.

use std::{
    fs::File,
    io,
    os::fd::AsFd as _,
    process::{Command, Stdio},
};

use fp_guest::container::{Config, PROGRAM};
use rustix::{
    mount::{UnmountFlags, unmount},
    process::WaitStatus,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};

use super::{
    plan::{Ending, Process},
    programs::Program,
    start::{self, or_log},
    sys,
};
use crate::agent;

/// Exit code for a program that a signal ended, plus the signal's number.
const BY_SIGNAL: i32 = 128;

/// The namespace.
pub struct Container {
    /// Its process 1, by the number that it has outside.
    pub first: Process,
    outside: File,
}

impl Container {
    /// Creates the namespace. From now on, the children of this process start in it.
    pub fn create() -> io::Result<Self> {
        let outside = File::open("/proc/self/ns/pid")?;
        let mut command = Command::new(PROGRAM);
        command.arg("entrypoint").stdin(Stdio::null());
        let first = sys::spawn_in_new_pid_namespace(command.env_clear())?;
        Ok(Self { first, outside })
    }

    /// The image's stop signal, if the entry point handles it. The kernel drops any other signal to a process 1.
    pub fn handled_stop_signal(entry_point: &Program) -> Option<i32> {
        let config = or_log("cannot read the stop signal", Config::load()).flatten();
        let signal = config.and_then(|config| config.stop_signal());
        let signal = signal.unwrap_or(libc::SIGTERM);
        (!entry_point.is_ours() && entry_point.handles(signal)).then_some(signal)
    }

    /// Makes later children start outside the namespace.
    pub fn leave(&self) {
        let kind = Some(LinkNameSpaceType::ProcessID);
        let left = move_into_link_name_space(self.outside.as_fd(), kind)
            .and_then(|()| unmount("/proc", UnmountFlags::DETACH));
        or_log("cannot leave the container", left);
    }

    /// Handles the end of the entry point. Returns how to shut the machine down, unless the host does that.
    pub fn ended(self, status: WaitStatus) -> Option<Ending> {
        self.leave();
        match status.terminating_signal() {
            // These stand for calls of reboot(2) in the namespace.
            Some(libc::SIGHUP) => return Some(Ending::Reboot),
            Some(libc::SIGINT) => return Some(Ending::PowerOff),
            _ => {}
        }
        or_log("cannot skip the hooks", agent::skip_follow_up());
        let mut command = Command::new("/dev/.forkypig/exit");
        command
            .arg(exit_code(status).to_string())
            .stdin(Stdio::null());
        or_log(
            "cannot drain the console",
            rustix::termios::tcdrain(io::stdout()),
        );
        start::spawn(&mut command)
            .is_none()
            .then_some(Ending::PowerOff)
    }
}

/// As a shell reports it.
pub fn exit_code(status: WaitStatus) -> i32 {
    let by_signal = status.terminating_signal().map(|signal| BY_SIGNAL + signal);
    by_signal.or(status.exit_status()).unwrap_or_default()
}
