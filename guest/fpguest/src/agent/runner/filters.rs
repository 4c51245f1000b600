//! Tells the filters of a program's output from its background jobs, once the program has exited.
//!
//! After `exec > >(tee log)`, a script's output passes through a process that outlives the script, and `exec` must wait for
//! it. After `server &`, a process also holds the output open, and `exec` must not wait. Silence cannot tell them apart,
//! but their input can: only a filter reads from a pipe.

use std::{fs, io, os::fd::OwnedFd, path::Path};

use fp_guest::processes::{self, Process};
use rustix::{
    fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxFlags, fstat, open, statx},
    pipe::{SpliceFlags, tee},
};

/// The flag `PF_FORKNOEXEC` of a process.
const HAS_NOT_EXECUTED: u64 = 0x40;
/// CPU time in clock ticks within which a shell's child sets up its standard streams.
const SETUP_TICKS: u64 = 5;

/// What the filters of an output do. A later variant outweighs an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Filters {
    Absent,
    /// They wait for further input from a background job.
    Idle,
    /// A filter sleeps, although it has input or its input has ended. So does the server of `echo secret | server &`.
    Asleep,
    Running,
}

/// The inodes of a program's standard streams.
#[derive(Debug, Clone, Copy)]
pub struct Pipes {
    input: u64,
    outputs: [u64; 2],
}

impl Pipes {
    pub(super) fn of(input: &OwnedFd, output: &OwnedFd, errors: &OwnedFd) -> io::Result<Self> {
        Ok(Self {
            input: fstat(input)?.st_ino,
            outputs: [fstat(output)?.st_ino, fstat(errors)?.st_ino],
        })
    }

    /// Looks at all processes that write to the outputs.
    pub fn filters(&self) -> Filters {
        let processes = processes::all().into_iter().flatten();
        let states = processes.filter_map(|process| self.filter(process));
        states.max().unwrap_or(Filters::Absent)
    }

    /// Returns `None` if the process is no filter of these outputs, or has exited.
    fn filter(&self, process: Process) -> Option<Filters> {
        let mut outputs = ["fd/1", "fd/2"]
            .into_iter()
            .filter_map(|fd| pipe_inode(&process.file(fd)));
        if !outputs.any(|inode| self.outputs.contains(&inode)) {
            return None;
        }

        // Read before the input, which such a process may be about to replace.
        if Activity::of(process)? == Activity::Starting {
            return Some(Filters::Running);
        }
        let input = process.file("fd/0");
        if !is_fifo(&input) || pipe_inode(&input) == Some(self.input) {
            return None;
        }

        let is_readable = is_readable(&input).ok()?;
        match Activity::of(process)? {
            Activity::Asleep if is_readable => Some(Filters::Asleep),
            Activity::Asleep => Some(Filters::Idle),
            Activity::Starting | Activity::Running => Some(Filters::Running),
        }
    }
}

#[derive(PartialEq, Eq)]
enum Activity {
    Asleep,
    /// The process was forked, and has hardly run yet.
    Starting,
    Running,
}

impl Activity {
    fn of(process: Process) -> Option<Self> {
        let stat = process.read("stat");
        let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' '));
        let [
            state,
            _,
            _,
            _,
            _,
            _,
            flags,
            _,
            _,
            _,
            _,
            user_time,
            system_time,
            ..,
        ] = fields[..]
        else {
            return None;
        };
        if !matches!(state, "R" | "D") {
            return Some(Self::Asleep);
        }

        let ticks = user_time.parse::<u64>().ok()? + system_time.parse::<u64>().ok()?;
        let is_new = flags.parse::<u64>().ok()? & HAS_NOT_EXECUTED != 0 && ticks < SETUP_TICKS;
        Some(if is_new {
            Self::Starting
        } else {
            Self::Running
        })
    }
}

/// Reads only the descriptor's link, because its file may be in a volume that does not answer.
fn pipe_inode(descriptor: &Path) -> Option<u64> {
    let target = fs::read_link(descriptor).ok()?;
    target
        .to_str()?
        .strip_prefix("pipe:[")?
        .strip_suffix(']')?
        .parse()
        .ok()
}

/// Also true for a named pipe. Uses only cached attributes.
fn is_fifo(descriptor: &Path) -> bool {
    let stat = statx(CWD, descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE);
    stat.is_ok_and(|stat| FileType::from_raw_mode(stat.stx_mode.into()) == FileType::Fifo)
}

/// Returns whether a pipe has data, or has lost its writers.
fn is_readable(pipe: &Path) -> io::Result<bool> {
    let reader = open(
        pipe,
        OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;

    // `poll` hides the end of a named pipe from a new reader. `tee` shows it, and takes no data away.
    let (_kept_open, copy) = io::pipe()?;
    Ok(tee(&reader, copy, 1, SpliceFlags::NONBLOCK).is_ok())
}
