//! The orderly end of a guest. Every end goes through here, unless a user has forced it or the guest has crashed.
//!
//! The task presses the power button until the guest has powered off, because a guest that is still booting misses it.
//! A paused guest is resumed for that. The time limit counts only while the guest can run, and is extended while it
//! writes to its disk. At the limit, the guest's agent is asked to write the cache, and the process is killed.

use std::time::Duration;

use client::failure::chain;
use guest::shutdown::TIMEOUT;
use os::own_time::OwnTimer;
use qemu::{exits::Cause, machine::MachineError};
use tokio::{
    sync::broadcast::{self, error::TryRecvError},
    time::{Instant, timeout},
};

use super::VmTask;
use crate::{
    command::ShutdownReason,
    ending,
    guest::flush,
    status::{Throttle, VmPhase},
};

/// Interval between two presses of the power button.
const INTERVAL: Duration = Duration::from_secs(2);
/// A guest that writes this many bytes between two presses is still saving its work.
const BUSY_BYTES: u64 = 1 << 20;
/// The longest time by which such writes extend the limit. A guest may write for ever.
const MAX_EXTENSION: Duration = Duration::from_secs(300);
/// Time limit for the last request to write the cache.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// A shutdown in progress.
pub(super) struct Shutdown {
    reason: ShutdownReason,
    timer: OwnTimer,
    pub next_press: Instant,
    /// What the guest had written at the last press.
    written_bytes: u64,
    /// The console's output since the shutdown began.
    console: broadcast::Receiver<Vec<u8>>,
}

impl Shutdown {
    /// Says which programs the guest has killed, if it has printed that.
    fn killed_programs(&mut self) -> Option<String> {
        let mut output = Vec::new();
        loop {
            match self.console.try_recv() {
                Ok(bytes) => output.extend(bytes),
                Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        ending::killed_programs(&output)
    }
}

impl VmTask {
    /// Begins a shutdown, unless one is in progress.
    pub(super) async fn shut_down(&mut self, reason: ShutdownReason) -> Result<(), MachineError> {
        if self.is_paused() && !self.seen.borrow().disk_full {
            self.resume().await?;
        }
        self.begin_shutdown(reason);
        Ok(())
    }

    pub(super) fn begin_shutdown(&mut self, reason: ShutdownReason) {
        if let (Some(machine), None) = (&self.machine, &self.shutdown) {
            self.shutdown = Some(Box::new(Shutdown {
                reason,
                timer: machine.timer(TIMEOUT),
                next_press: Instant::now(),
                written_bytes: 0,
                console: machine.follow_console(),
            }));
        }
    }

    /// Begins the shutdown that the guest has asked for. The record keeps the code, in case the agent ends first.
    pub(super) fn exit(&mut self, code: i32) {
        let Some(machine) = &mut self.machine else {
            return;
        };
        let code = *self
            .seen
            .borrow()
            .exits
            .requested_code
            .as_ref()
            .unwrap_or(&code);

        self.seen
            .send_modify(|seen| seen.exits.requested_code = Some(code));
        if let Err(error) = machine.update_record(|record| record.exits.requested_code = Some(code))
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot record a guest's exit code");
        }
        self.begin_shutdown(ShutdownReason::Requested);
    }

    fn is_paused(&self) -> bool {
        matches!(self.seen.borrow().phase, VmPhase::Paused { .. })
    }

    /// Presses the power button again, or kills a guest whose time is over.
    pub(super) async fn continue_shutdown(&mut self) {
        match self.press_or_expire().await {
            Ok(false) => {}
            Ok(true) => self.cut_shutdown_short().await,
            Err(error) => self.disconnect_if_silent(&error),
        }
    }

    /// Returns true if the guest has had its time.
    async fn press_or_expire(&mut self) -> Result<bool, MachineError> {
        let is_held = self.is_paused() || self.seen.borrow().paging.throttle != Throttle::Off;
        let Some(shutdown) = &mut self.shutdown else {
            return Ok(false);
        };
        shutdown.next_press = Instant::now() + INTERVAL;
        let Some(machine) = &self.machine else {
            return Ok(false);
        };
        if is_held {
            shutdown.timer = machine.timer(TIMEOUT);
            return Ok(false);
        }

        machine.press_power_button().await?;
        let written_bytes = machine.written_bytes().await?;
        let is_saving = written_bytes >= shutdown.written_bytes + BUSY_BYTES;
        shutdown.written_bytes = written_bytes;

        Ok(shutdown.timer.has_expired()
            && (!is_saving || shutdown.timer.earliest_expiry().elapsed() > MAX_EXTENSION))
    }

    async fn cut_shutdown_short(&mut self) {
        let Some(shutdown) = self.shutdown.take() else {
            return;
        };
        let flushed = timeout(FLUSH_TIMEOUT, flush(&self.guest)).await;
        let lost = match flushed {
            Ok(Ok(())) => {
                "its cache was written to its disk, but its programs may not have saved their work"
            }
            Ok(Err(_)) | Err(_) => "what it had not written to its disk is lost",
        };
        let loss = format!(
            "its guest did not shut down within {} s: {lost}",
            TIMEOUT.as_secs()
        );

        let boot = self
            .machine
            .as_ref()
            .map_or(0, |machine| machine.record().boot);
        self.boot = None;
        self.end_process().await;
        self.record_shutdown(boot, shutdown.reason, Some(loss));
    }

    /// Records the end of a process that has ended by itself during a shutdown, for `cause`.
    pub(super) fn finish_shutdown(
        &self,
        mut shutdown: Shutdown,
        boot: u64,
        cause: Cause,
        detail: &str,
    ) {
        let loss = match cause {
            Cause::Poweroff | Cause::Reboot => shutdown.killed_programs(),
            _ => Some(format!(
                "{detail}, so what it had not written to its disk is lost"
            )),
        };
        self.record_shutdown(boot, shutdown.reason, loss);
    }

    fn record_shutdown(&self, boot: u64, reason: ShutdownReason, loss: Option<String>) {
        let (cause, detail) = match reason {
            ShutdownReason::Requested => (Cause::Stopped, "it was stopped"),
            // Every restart policy follows a reboot.
            ShutdownReason::Host => (
                Cause::Reboot,
                "it was shut down with its host, because it could not be suspended",
            ),
        };
        self.record_end_with_loss(boot, cause, detail.to_owned(), loss);
    }
}
