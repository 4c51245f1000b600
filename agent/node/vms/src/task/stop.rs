//! Begins, drives and records a [shutdown](super::shutdown).

use std::time::Duration;

use client::failure::chain;
use guest::shutdown::TIMEOUT;
use qemu::{exits::Cause, machine::MachineError};
use tokio::time::timeout;

use super::{VmTask, shutdown::Shutdown};
use crate::{
    command::ShutdownReason,
    guest::flush,
    status::{Throttle, VmPhase},
};

/// Time limit for the last request to write the cache.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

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
            self.shutdown = Some(Box::new(Shutdown::new(machine, reason)));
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
        let is_held = self.is_paused() || self.seen.borrow().paging.throttle != Throttle::Off;
        let Some(shutdown) = &mut self.shutdown else {
            return;
        };
        let machine = self.machine.as_ref();

        match shutdown.press_or_expire(machine, is_held).await {
            Ok(false) => {}
            Ok(true) => self.cut_shutdown_short().await,
            Err(error) => self.disconnect_if_silent(&error),
        }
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
