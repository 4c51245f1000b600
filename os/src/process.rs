//! Starts, re-opens, watches and ends QEMU processes. Each process is held by a pidfd: if the kernel reuses the process
//! id, signals cannot reach the wrong process.

use std::{
    collections::BTreeMap,
    fs, io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    process::{
        Gid, Pid, PidfdFlags, Resource, Rlimit, Signal, Uid, WaitId, WaitIdOptions,
        getpriority_user, getrlimit, pidfd_open, pidfd_send_signal, prlimit, waitid,
    },
    thread::{set_thread_res_gid, set_thread_res_uid},
};
use serde::{Deserialize, Serialize};
use tokio::io::{Interest, unix::AsyncFd};

use crate::{
    jail::on_new_thread,
    sys::{
        readiness,
        spawn::{Spawn, spawn},
    },
};

/// Identifies a process uniquely. The kernel reuses process ids, but never with the same start time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    pub pid: u32,
    /// Start time: clock ticks since the host's boot, field 22 of `/proc/PID/stat`.
    pub started: u64,
}

/// Exit status of a process, as far as it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The process exited with this code.
    Code(i32),
    /// The process was killed by this signal.
    Signal(i32),
    /// The exit status is unknown: the process was started by an earlier agent, so it is not a child of this one.
    Unknown,
}

impl std::fmt::Display for Exit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
            Self::Unknown => write!(f, "unknown exit status"),
        }
    }
}

/// A process that this agent started or re-opened. Dropping the value leaves the process running.
#[derive(Debug)]
pub struct Process {
    id: ProcessId,
    pidfd: AsyncFd<OwnedFd>,
}

impl Process {
    pub fn start(what: Spawn) -> io::Result<Self> {
        Self::of_child(spawn(what)?.id())
    }

    /// Opens a child of this process. It must not have been reaped, so that `pid` still names it.
    pub fn of_child(pid: u32) -> io::Result<Self> {
        let pidfd = readiness::watch(open(pid)?)?;
        let started = start_time(pid)?;
        Ok(Self {
            id: ProcessId { pid, started },
            pidfd,
        })
    }

    /// Re-opens a process that an earlier agent started. Returns `None` if the process has ended.
    pub fn adopt(id: ProcessId) -> io::Result<Option<Self>> {
        let Some(held) = Pidfd::open(id)? else {
            return Ok(None);
        };
        let pidfd = readiness::watch(held.pidfd)?;
        Ok(Some(Self { id, pidfd }))
    }

    /// Unique identity of the process.
    pub fn id(&self) -> ProcessId {
        self.id
    }

    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.pidfd.get_ref().as_fd()
    }

    /// True until the process has ended.
    pub fn is_alive(&self) -> bool {
        is_alive(self.id)
    }

    /// Kills the process with `SIGKILL`. Has no effect if the process has ended.
    pub fn kill(&self) -> io::Result<()> {
        match pidfd_send_signal(self.pidfd(), Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Sets the soft limit for the size of the process's files. `user` is its user id and group id.
    pub fn limit_file_size(&self, user: Option<(u32, u32)>, bytes: u64) -> io::Result<()> {
        let pid = Pid::from_raw(self.id.pid.cast_signed()).ok_or(io::ErrorKind::InvalidInput)?;
        // The process has inherited the hard limit.
        let maximum = getrlimit(Resource::Fsize).maximum;
        let current = Some(bytes.min(maximum.unwrap_or(bytes)));

        on_new_thread(|| {
            // With the same real ids, the call needs no CAP_SYS_RESOURCE, which containers often lack.
            if let Some((uid, gid)) = user {
                set_thread_res_gid(Gid::from_raw(gid), None, None)?;
                set_thread_res_uid(Uid::from_raw(uid), None, None)?;
            }
            prlimit(Some(pid), Resource::Fsize, Rlimit { current, maximum })?;
            Ok(())
        })
    }

    /// Waits until the process has ended, and reaps it.
    pub async fn wait(&self) -> io::Result<Exit> {
        // A pidfd becomes readable when its process ends.
        let _ready = self.pidfd.ready(Interest::READABLE).await?;
        match waitid(WaitId::PidFd(self.pidfd()), WaitIdOptions::EXITED) {
            Ok(Some(status)) => Ok(match (status.exit_status(), status.terminating_signal()) {
                (Some(code), _) => Exit::Code(code),
                (None, Some(signal)) => Exit::Signal(signal),
                (None, None) => Exit::Unknown,
            }),
            // The process is not a child of the agent, or was reaped before.
            Ok(None) | Err(rustix::io::Errno::CHILD) => Ok(Exit::Unknown),
            Err(error) => Err(error.into()),
        }
    }
}

/// A pidfd of any process, used to send signals. Needs no async runtime.
#[derive(Debug)]
pub struct Pidfd {
    id: ProcessId,
    pidfd: OwnedFd,
}

impl Pidfd {
    /// Opens a process. Returns `None` if the process has ended.
    pub fn open(id: ProcessId) -> io::Result<Option<Self>> {
        let pidfd = match open(id.pid) {
            Ok(pidfd) => pidfd,
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(None),
            Err(error) => return Err(error),
        };
        // Read the start time after opening the pidfd: if it matches, the pidfd belongs to the process `id`.
        match start_time(id.pid) {
            Ok(started) if started == id.started => {}
            Ok(_) => return Ok(None),
            Err(error) if is_gone(&error) => return Ok(None),
            Err(error) => return Err(error),
        }
        Ok((!is_zombie(id.pid)).then_some(Self { id, pidfd }))
    }

    /// Unique identity of the process.
    pub fn id(&self) -> ProcessId {
        self.id
    }

    /// True until the process has ended.
    pub fn is_alive(&self) -> bool {
        is_alive(self.id)
    }

    /// Sends a signal. Has no effect if the process has ended.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.pidfd, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn open(pid: u32) -> io::Result<OwnedFd> {
    let raw = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .ok_or_else(|| io::Error::other("invalid process id"))?;
    Ok(pidfd_open(raw, PidfdFlags::NONBLOCK)?)
}

/// True unless it is certain that no process has this real user id. Unlike a search of /proc, this misses no process that
/// keeps forking.
pub fn has_processes(uid: u32) -> bool {
    getpriority_user(Uid::from_raw(uid)) != Err(rustix::io::Errno::SRCH)
}

pub(crate) fn is_alive(id: ProcessId) -> bool {
    start_time(id.pid).is_ok_and(|started| started == id.started) && !is_zombie(id.pid)
}

fn start_time(pid: u32) -> io::Result<u64> {
    Stat::of_process(pid)?.number(22)
}

fn is_zombie(pid: u32) -> bool {
    stat_field(pid, 3).is_ok_and(|state| state == "Z" || state == "X")
}

/// Processor time that a process has used.
pub fn cpu_time(pid: u32) -> io::Result<Duration> {
    Stat::of_process(pid)?.cpu_time()
}

/// What a thread does now, and how long it has run.
#[derive(Debug, Clone, Copy)]
pub struct Thread {
    pub state: ThreadState,
    pub cpu_time: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThreadState {
    /// The thread runs, or waits for a processor.
    Runnable,
    WaitsForFile,
    /// The thread has nothing to do, or is stopped.
    Asleep,
    /// The thread sleeps, and the kernel does not say why. On a busy processor, a sleep can begin so: since Linux 6.12,
    /// the thread stays in the run queue until its next turn. A kernel without symbols never says why.
    Unknown,
}

/// Returns the threads of a process by their ids.
pub fn threads(pid: u32) -> io::Result<BTreeMap<u32, Thread>> {
    let mut threads = BTreeMap::new();
    for entry in fs::read_dir(format!("/proc/{pid}/task"))? {
        let folder = entry?.path();
        let stat = match Stat::read(folder.join("stat")) {
            Err(error) if is_gone(&error) => continue,
            stat => stat?,
        };

        let state = match stat.field(3)? {
            "R" => ThreadState::Runnable,
            "D" => ThreadState::WaitsForFile,
            "S" => state_of_sleeper(&folder),
            _ => ThreadState::Asleep,
        };
        let cpu_time = stat.cpu_time()?;
        threads.insert(stat.id()?, Thread { state, cpu_time });
    }
    Ok(threads)
}

/// Tells an idle thread from one that waits for the server of a FUSE file system. A signal can end that wait, so both
/// have the same state in `stat`. Only the kernel's function in which they sleep differs.
fn state_of_sleeper(thread_folder: &Path) -> ThreadState {
    match fs::read_to_string(thread_folder.join("wchan")).as_deref() {
        Ok("0") | Err(_) => ThreadState::Unknown,
        Ok(function) if function.starts_with("request_wait_answer") => ThreadState::WaitsForFile,
        Ok(_) => ThreadState::Asleep,
    }
}

/// Tells whether a process is slow because it waits for pages of files, such as those that are still being downloaded.
#[derive(Debug)]
pub struct Paging {
    pid: u32,
    faults: Option<String>,
}

impl Paging {
    pub fn of(pid: u32) -> Self {
        Self { pid, faults: None }
    }

    /// True if a page has arrived for the process since the last call. The first call only finds that any has.
    pub fn has_advanced(&mut self) -> bool {
        let faults = stat_field(self.pid, 12).ok().filter(|count| count != "0");
        faults.is_some() && std::mem::replace(&mut self.faults, faults) != self.faults
    }

    /// True if a thread of the process waits for a file now.
    pub fn is_waiting(&self) -> bool {
        let threads = threads(self.pid).unwrap_or_default();
        let waits = |thread: &Thread| thread.state == ThreadState::WaitsForFile;
        threads.values().any(waits)
    }
}

fn stat_field(pid: u32, field: usize) -> io::Result<String> {
    Ok(Stat::of_process(pid)?.field(field)?.to_owned())
}

/// The file `stat` of a process or a thread (proc_pid_stat(5)).
struct Stat {
    path: PathBuf,
    text: String,
}

impl Stat {
    fn of_process(pid: u32) -> io::Result<Self> {
        Self::read(format!("/proc/{pid}/stat").into())
    }

    fn read(path: PathBuf) -> io::Result<Self> {
        let text = fs::read_to_string(&path)?;
        Ok(Self { path, text })
    }

    fn id(&self) -> io::Result<u32> {
        let first = self.text.split(' ').next();
        let id = first.and_then(|id| id.parse().ok());
        id.ok_or_else(|| self.incomplete())
    }

    /// Returns a field from the third on. Field 2, the name, may contain spaces and parentheses, so fields are counted
    /// from its closing parenthesis.
    fn field(&self, number: usize) -> io::Result<&str> {
        let after_name = self.text.rsplit_once(')');
        after_name
            .and_then(|(_, rest)| rest.split_ascii_whitespace().nth(number - 3))
            .ok_or_else(|| self.incomplete())
    }

    fn number(&self, field: usize) -> io::Result<u64> {
        self.field(field)?.parse().map_err(|_| self.incomplete())
    }

    fn cpu_time(&self) -> io::Result<Duration> {
        let ticks = self.number(14)? + self.number(15)?;
        let milliseconds = ticks * 1000 / rustix::param::clock_ticks_per_second();
        Ok(Duration::from_millis(milliseconds))
    }

    fn incomplete(&self) -> io::Error {
        let problem = format!("{} is incomplete", self.path.display());
        io::Error::new(io::ErrorKind::InvalidData, problem)
    }
}

fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH)
}

#[cfg(test)]
mod tests {

    use super::*;

    fn sleep() -> Process {
        let output = fs::File::open("/dev/null").unwrap();
        Process::start(Spawn::new("sleep", &["60"], output)).unwrap()
    }

    #[tokio::test]
    async fn a_process_is_found_again_until_it_has_ended() {
        let process = sleep();
        let again = Process::adopt(process.id())
            .unwrap()
            .expect("the process should be running");
        assert!(again.is_alive());
        again.kill().unwrap();
        assert_eq!(process.wait().await.unwrap(), Exit::Signal(9));
        assert!(!again.is_alive());
        assert!(Process::adopt(process.id()).unwrap().is_none());
        again.kill().unwrap();
    }

    #[tokio::test]
    async fn a_process_with_another_start_is_another_process() {
        let process = sleep();
        let other = ProcessId {
            started: process.id().started + 1,
            ..process.id()
        };
        assert!(Process::adopt(other).unwrap().is_none());
        process.kill().unwrap();
        process.wait().await.unwrap();
    }
}
