//! A started process. One task owns it and waits for its end ([`Process`]), while others can signal it ([`Control`]).

use std::{
    io, os::unix::process::ExitStatusExt as _, process::ExitStatus, sync::Arc, time::Duration,
};

use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, kill_process, kill_process_group, pidfd_open, waitpid,
};
use tokio::{
    io::Interest,
    signal::unix::{SignalKind, signal},
    time::timeout,
};

use super::terminal::Terminal;
use crate::agent::{kernel, steps::Step};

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

/// A process that leads its own process group. Its owner must wait for its end, or detach it.
#[derive(Debug)]
pub struct Process {
    group: Pid,
    /// Set once the process is reaped. Its id may then belong to another one.
    status: Option<ExitStatus>,
    step: Option<Arc<Step>>,
}

impl Process {
    pub(super) fn new(group: Pid) -> Self {
        Self {
            group,
            status: None,
            step: None,
        }
    }

    /// Makes `step` last as long as this process, even if its request ends earlier.
    pub fn belong_to(&mut self, step: Option<Arc<Step>>) {
        if let Some(step) = &step {
            step.note_start(self.group);
        }
        self.step = step;
    }

    pub(super) fn control(&self, terminal: Option<Terminal>) -> Control {
        Control {
            group: self.group,
            terminal,
        }
    }

    /// Waits for the end of the process, for at most `limit`. Does not end it.
    pub async fn wait(&mut self, limit: Duration) -> Exit {
        match timeout(limit, self.reap()).await {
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
        let _reaped = self.reap().await;
    }

    /// Kills only the process itself. Its children continue.
    pub async fn kill(&mut self) {
        if self.status.is_none() && kill_process(self.group, Signal::KILL).is_ok() {
            let _reaped = self.reap().await;
        }
    }

    /// Lets the process continue, and reaps it when it ends.
    pub fn detach(self) {
        self.detach_keeping(());
    }

    /// Like [`Self::detach`], and drops `kept` only then.
    pub fn detach_keeping(mut self, kept: impl Send + 'static) {
        tokio::spawn(async move { drop((self.reap().await, kept)) });
    }

    async fn reap(&mut self) -> io::Result<ExitStatus> {
        if let Some(status) = self.try_reap()? {
            return Ok(status);
        }
        if let Ok(pidfd) = pidfd_open(self.group, PidfdFlags::empty())
            && let Ok(end) = kernel::watch(pidfd, Interest::READABLE)
            && end.readable().await.is_ok()
            && let Some(status) = self.try_reap()?
        {
            return Ok(status);
        }
        self.reap_at_signal().await
    }

    /// Waits without a pidfd: before Linux 5.3, without a free descriptor, or while a debugger holds the ended process.
    pub(super) async fn reap_at_signal(&mut self) -> io::Result<ExitStatus> {
        let mut ends = signal(SignalKind::child())?;
        loop {
            if let Some(status) = self.try_reap()? {
                return Ok(status);
            }
            ends.recv().await;
        }
    }

    fn try_reap(&mut self) -> io::Result<Option<ExitStatus>> {
        if self.status.is_none() {
            let ended = waitpid(Some(self.group), WaitOptions::NOHANG)?;
            self.status = ended.map(|(_, status)| ExitStatus::from_raw(status.as_raw()));
            if let Some((step, status)) = self.step.as_ref().zip(self.status) {
                step.note_exit(status);
            }
        }
        Ok(self.status)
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
