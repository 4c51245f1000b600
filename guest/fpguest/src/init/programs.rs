//! The running programs, as a shutdown sees them: which ones to ask to end, and which ones to wait for.
//!
//! In a container, `/proc` shows other process ids than the first process knows. So a program is named by its directory
//! in `/proc`, which also accepts signals.

use std::{
    fs::{self, File},
    num::NonZeroU64,
    path::PathBuf,
};

use rustix::process::{Signal, pidfd_send_signal};

/// The timer slack that marks the descendants of an entry point, in nanoseconds: one more than the default. Process 1
/// also adopts the orphans of other programs, so the tree of processes cannot tell them apart.
pub const ENTRY_POINT_SLACK: NonZeroU64 = NonZeroU64::new(50_001).unwrap();

/// A process.
pub struct Program(PathBuf);

impl Program {
    /// Process 1 of a container.
    pub fn entry_point() -> Self {
        Self("/proc/1".into())
    }

    /// All programs but process 1, the agent and the client of volumes. The others need these while they save their work.
    pub fn all() -> impl Iterator<Item = Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries
            .filter(|entry| {
                entry
                    .file_name()
                    .to_string_lossy()
                    .parse::<u32>()
                    .is_ok_and(|pid| pid > 1)
            })
            .map(|entry| Self(entry.path()))
            .filter(|program| program.runs() && !program.is_service())
    }

    /// Returns an empty text if the process has ended.
    fn read(&self, file: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.0.join(file)).unwrap_or_default()).into_owned()
    }

    pub fn name(&self) -> String {
        self.read("comm").trim().to_owned()
    }

    /// False for threads of the kernel, and for processes that have ended but were not reaped.
    pub fn runs(&self) -> bool {
        fs::read_link(self.0.join("exe")).is_ok()
    }

    pub fn is_shell(&self) -> bool {
        let file = fs::read_link(self.0.join("exe")).unwrap_or_default();
        ["sh", "ash", "bash", "busybox", "dash", "zsh"]
            .iter()
            .any(|shell| file.ends_with(shell))
    }

    fn is_service(&self) -> bool {
        let command = self.read("cmdline");
        ["fpguest\0agent\0", "fpguest\0volumes\0"]
            .iter()
            .any(|service| command.ends_with(service))
    }

    pub fn descends_from_entry_point(&self) -> bool {
        self.read("timerslack_ns").trim().parse() == Ok(ENTRY_POINT_SLACK)
    }

    /// True for a background job of process 1, or a part of one, that SIGTERM would simply kill. Only a shell's trap can
    /// know how to end it in order.
    pub fn is_job_without_handler(&self) -> bool {
        if self.handles(libc::SIGTERM) {
            return false;
        }
        let status = self.read("status");
        match field(&status, "PPid:") {
            // A shell starts its background jobs with SIGQUIT ignored.
            Some("1") => has_signal(&status, "SigIgn:", libc::SIGQUIT),
            Some("0") | None => false,
            Some(parent) => Self(self.0.with_file_name(parent)).is_job_without_handler(),
        }
    }

    pub fn input(&self) -> Option<PathBuf> {
        fs::read_link(self.0.join("fd/0")).ok()
    }

    pub fn output_pipes(&self) -> impl Iterator<Item = PathBuf> {
        ["fd/1", "fd/2"]
            .into_iter()
            .filter_map(|output| fs::read_link(self.0.join(output)).ok())
            .filter(|output| output.to_string_lossy().starts_with("pipe:"))
    }

    /// Sends SIGTERM, also to a program that is stopped. Returns whether it is worth waiting for.
    pub fn terminate(&self) -> bool {
        let is_awaited = self.handles(libc::SIGTERM);
        if let Ok(process) = File::open(&self.0) {
            let _has_ended = pidfd_send_signal(&process, Signal::TERM)
                .and_then(|()| pidfd_send_signal(&process, Signal::CONT));
        }
        is_awaited
    }

    /// True if the program can use `signal` to end in order. Any other one ends at once, or not at all.
    pub fn handles(&self, signal: i32) -> bool {
        let status = self.read("status");
        let is_in = |set, signal| has_signal(&status, set, signal);

        // An interactive shell catches SIGTERM only to disregard it. It is the kind of program that ignores Ctrl-Z.
        let is_interactive = is_in("SigIgn:", libc::SIGTSTP) && self.reads_terminal();
        if is_interactive || is_in("SigIgn:", signal) {
            return false;
        }
        // While a process waits for signals, they do not show as blocked.
        is_in("SigCgt:", signal)
            || is_in("SigBlk:", signal)
            || self.read("wchan").contains("sigtimedwait")
    }

    fn reads_terminal(&self) -> bool {
        let input = self.input().unwrap_or_default();
        ["/dev/pts/", "/dev/tty", "/dev/console"]
            .iter()
            .any(|terminal| input.to_string_lossy().starts_with(terminal))
    }
}

/// A value in the text of `/proc/PID/status`.
fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    let value = status.lines().find_map(|line| line.strip_prefix(name));
    value.map(str::trim)
}

fn has_signal(status: &str, set: &str, signal: i32) -> bool {
    field(status, set)
        .and_then(|digits| u64::from_str_radix(digits, 16).ok())
        .is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}
