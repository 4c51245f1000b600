//! Ends machines, and finds out why they ended.

use os::{cgroups, oom, process::Exit};

use super::{Machine, MachineError, log_tail, system};
use crate::qmp::ShutdownCause;

/// How a machine ended.
#[derive(Debug, Clone)]
pub struct Ending {
    /// Exit status of the process.
    pub exit: Exit,
    /// The reason that QEMU reported before it ended.
    pub cause: Option<ShutdownCause>,
    /// End of QEMU's log.
    pub log: String,
    /// Set if the kernel killed the process because memory was exhausted.
    pub out_of_memory: Option<oom::Cause>,
}

impl Machine {
    /// Kills the process and waits until it has ended.
    pub async fn kill(&mut self) -> Result<Ending, MachineError> {
        self.strike()?;
        self.ended().await
    }

    /// Sends `SIGKILL` to the process without waiting until it has ended. The guest stops at once, but the kernel may
    /// still be releasing the process's resources when this returns.
    pub fn strike(&mut self) -> Result<(), MachineError> {
        self.process.kill().map_err(system("cannot kill QEMU"))?;
        self.asked_to_end = true;
        // A killed process needs a processor to free its memory.
        self.raised_priority = Some(self.raise_priority());
        Ok(())
    }

    /// Writes the rest of the console output to the log. Call this after the process has ended.
    pub async fn drain_console(&mut self) {
        self.console.drain().await;
    }

    /// Waits until the process has ended. Cancellation safe: dropping the future loses nothing.
    pub async fn ended(&mut self) -> Result<Ending, MachineError> {
        let mut open = true;
        let exit = loop {
            tokio::select! {
                event = self.events.recv(), if open => match event {
                    Some(event) => self.note(&event),
                    None => open = false,
                },
                exit = self.process.wait() => break exit.map_err(system("cannot wait for QEMU"))?,
            }
        };
        // No `await` below this line: if the future were dropped there, the exit status would be lost.
        while let Ok(event) = self.events.try_recv() {
            self.note(&event);
        }
        let out_of_memory = self.out_of_memory(exit);
        if let Some(group) = &self.group {
            self.engine.cgroups.remove(group);
        }
        Ok(Ending {
            exit,
            cause: self.cause,
            log: log_tail(&self.dir),
            out_of_memory,
        })
    }

    /// Finds out whether the kernel killed the process because memory was exhausted. Returns `None` if that cannot be
    /// determined.
    fn out_of_memory(&self, exit: Exit) -> Option<oom::Cause> {
        let killed = matches!(exit, Exit::Signal(libc::SIGKILL) | Exit::Unknown);
        if !killed || self.asked_to_end || self.cause.is_some() {
            return None;
        }
        if self
            .group
            .as_deref()
            .is_some_and(cgroups::ran_out_of_memory)
        {
            return Some(oom::Cause::Group);
        }
        let id = self.process.id();
        oom::killed(id.pid, id.started).unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot read the kernel's log to find out whether a VM was killed because memory was exhausted"
            );
            None
        })
    }
}
