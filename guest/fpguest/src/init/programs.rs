//! The running programs, as a shutdown sees them: which ones to ask to end, and which ones to wait for.
//!
//! In a container, `/proc` shows other process ids than the first process knows. So a program is named by its directory
//! in `/proc`, which also accepts signals.

use std::{fs::File, num::NonZeroU64, path::PathBuf};

use fp_guest::{
    container::{EntryPoint, PROGRAM},
    processes::{self, Process},
};

use super::sys;

/// The timer slack that marks the descendants of an entry point, in nanoseconds: one more than the default. Process 1
/// also adopts the orphans of other programs, so the tree of processes cannot tell them apart.
pub const ENTRY_POINT_SLACK: NonZeroU64 = NonZeroU64::new(50_001).unwrap();

/// A process.
#[derive(Clone, PartialEq, Eq)]
pub struct Program(Process);

impl Program {
    /// Process 1 of a container.
    pub const FIRST: Self = Self(Process(1));

    /// Process 1, or the program that it supervises.
    pub fn entry_point() -> Self {
        match EntryPoint::load() {
            Some(EntryPoint::Running(id)) => Self(Process(id)),
            _ => Self::FIRST,
        }
    }

    /// True for a process 1 that has not become the image's program.
    pub fn is_ours(&self) -> bool {
        self.0.link("exe").is_some_and(|file| file == *PROGRAM)
    }

    fn parent(&self) -> Option<Self> {
        self.0.related("PPid:").map(Self)
    }

    /// All programs but process 1, the agent and the client of volumes. The others need these while they save their work.
    pub fn all() -> impl Iterator<Item = Self> {
        processes::all()
            .into_iter()
            .flatten()
            .filter(|process| process.0 > 1)
            .map(Self)
            .filter(|program| program.runs() && !program.is_service())
    }

    pub fn name(&self) -> String {
        self.0.read("comm").trim().to_owned()
    }

    /// False for threads of the kernel, and for processes that have ended but were not reaped.
    pub fn runs(&self) -> bool {
        self.0.link("exe").is_some()
    }

    pub fn is_shell(&self) -> bool {
        let file = self.0.link("exe").unwrap_or_default();
        ["sh", "ash", "bash", "busybox", "dash", "zsh"]
            .iter()
            .any(|shell| file.ends_with(shell))
    }

    fn is_service(&self) -> bool {
        let command = self.0.read("cmdline");
        ["fpguest\0agent\0", "fpguest\0volumes\0"]
            .iter()
            .any(|service| command.ends_with(service))
    }

    pub fn descends_from_entry_point(&self) -> bool {
        self.0.read("timerslack_ns").trim().parse() == Ok(ENTRY_POINT_SLACK)
    }

    /// True for a background job of the entry point, or a part of one, that SIGTERM would simply kill. Only a shell's trap can
    /// know how to end it in order.
    pub fn is_job_without_handler(&self) -> bool {
        if self.handles(libc::SIGTERM) {
            return false;
        }
        match self.parent() {
            // A shell starts its background jobs with SIGQUIT ignored.
            Some(parent) if parent == Self::FIRST || parent == Self::entry_point() => {
                self.0.has_signal("SigIgn:", libc::SIGQUIT)
            }
            Some(parent) => parent.is_job_without_handler(),
            None => false,
        }
    }

    pub fn input(&self) -> Option<PathBuf> {
        self.0.link("fd/0")
    }

    pub fn output_pipes(&self) -> impl Iterator<Item = PathBuf> {
        ["fd/1", "fd/2"]
            .into_iter()
            .filter_map(|output| self.0.link(output))
            .filter(|output| output.to_string_lossy().starts_with("pipe:"))
    }

    /// Sends SIGTERM, also to a program that is stopped. Returns whether it is worth waiting for.
    pub fn terminate(&self) -> bool {
        let is_awaited = self.handles(libc::SIGTERM);
        let _has_ended = self.send(libc::SIGTERM) && self.send(libc::SIGCONT);
        is_awaited
    }

    /// Returns false if the program has ended.
    pub fn send(&self, signal: i32) -> bool {
        File::open(self.0.file("")).is_ok_and(|process| sys::send(&process, signal))
    }

    /// True if the program can use `signal` to end in order. Any other one ends at once, or not at all.
    pub fn handles(&self, signal: i32) -> bool {
        let is_in = |set, signal| self.0.has_signal(set, signal);

        // An interactive shell catches SIGTERM only to disregard it. It is the kind of program that ignores Ctrl-Z.
        let is_interactive = is_in("SigIgn:", libc::SIGTSTP) && self.reads_terminal();
        if is_interactive || is_in("SigIgn:", signal) {
            return false;
        }
        // While a process waits for signals, they do not show as blocked.
        is_in("SigCgt:", signal)
            || is_in("SigBlk:", signal)
            || self.0.read("wchan").contains("sigtimedwait")
    }

    fn reads_terminal(&self) -> bool {
        let input = self.input().unwrap_or_default();
        ["/dev/pts/", "/dev/tty", "/dev/console"]
            .iter()
            .any(|terminal| input.to_string_lossy().starts_with(terminal))
    }
}
