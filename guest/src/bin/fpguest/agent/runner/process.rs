//! A started process. One task owns it and waits for its end ([`Process`]), while others can signal it ([`Control`]).

use std::{io, process::ExitStatus, time::Duration};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{process::Child, time::timeout};

use super::terminal::Terminal;

/// Time between SIGTERM and SIGKILL for a program that is to end.
const GRACE: Duration = Duration::from_secs(2);

/// The result of waiting for a process.
#[derive(Debug)]
pub enum Exit {
    Status(ExitStatus),
    /// The process still ran at its time limit.
    TimedOut,
    /// The exit status cannot be read.
    Unknown(io::Error),
}

/// A process that leads its own process group.
#[derive(Debug)]
pub struct Process {
    child: Child,
    group: Pid,
}

impl Process {
    pub(super) fn new(child: Child) -> io::Result<Self> {
        let group = child
            .id()
            .and_then(|id| Pid::from_raw(id.try_into().ok()?))
            .ok_or_else(|| io::Error::other("the process has no id"))?;
        Ok(Self { child, group })
    }

    pub(super) fn control(&self, terminal: Option<Terminal>) -> Control {
        Control {
            group: self.group,
            terminal,
        }
    }

    /// Waits for the end of the process, for at most `limit`. Does not end it.
    pub async fn wait(&mut self, limit: Duration) -> Exit {
        match timeout(limit, self.child.wait()).await {
            Ok(Ok(status)) => Exit::Status(status),
            Ok(Err(error)) => Exit::Unknown(error),
            Err(_) => Exit::TimedOut,
        }
    }

    /// Ends the process and its group, with SIGTERM first and then SIGKILL.
    pub async fn terminate_group(&mut self) {
        // The signals fail if the whole group has already ended.
        let _ended = kill_process_group(self.group, Signal::TERM);
        self.wait(GRACE).await;
        let _ended = kill_process_group(self.group, Signal::KILL);
        let _reaped = self.child.wait().await;
    }

    /// Kills only the process itself. Its children continue.
    pub async fn kill(&mut self) {
        let _ended = self.child.kill().await;
    }

    /// Lets the process continue, and reaps it when it ends.
    pub fn detach(mut self) {
        tokio::spawn(async move { drop(self.child.wait().await) });
    }
}

/// The process group and the terminal of a program.
#[derive(Debug)]
pub struct Control {
    group: Pid,
    pub terminal: Option<Terminal>,
}

impl Control {
    pub fn pid(&self) -> u32 {
        self.group.as_raw_nonzero().get().unsigned_abs()
    }

    /// Signals the program and the processes that it has started. Fails if all of them have ended.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process_group(self.group, signal)?)
    }
}
