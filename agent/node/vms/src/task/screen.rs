//! Carries out the commands for a VM's screen, keyboard and pointer.

use std::fs::File;

use client::failure::chain;
use qemu::{
    machine::{Delivery, Machine},
    screen::InputEvent,
};
use tokio::net::UnixStream;

use super::VmTask;
use crate::{
    command::CommandError,
    status::{Throttle, VmPhase},
};

impl VmTask {
    pub(super) async fn dump_screen(&mut self) -> Result<File, CommandError> {
        let dumped = self.started_machine()?.dump_screen().await;
        Ok(dumped.inspect_err(|error| self.disconnect_if_silent(error))?)
    }

    pub(super) async fn connect_viewer(&mut self) -> Result<UnixStream, CommandError> {
        let connected = self.started_machine()?.connect_viewer().await;
        Ok(connected.inspect_err(|error| self.disconnect_if_silent(error))?)
    }

    pub(super) async fn send_input(
        &mut self,
        events: &[InputEvent],
    ) -> Result<Delivery, CommandError> {
        if matches!(self.seen.borrow().phase, VmPhase::Paused { .. }) {
            return Err(CommandError::NotRunning);
        }
        // The guest is held only until its host has memory again.
        if self.seen.borrow().paging.throttle != Throttle::Off {
            return Ok(Delivery::Busy);
        }

        let sent = self.started_machine()?.send_input(events).await;
        Ok(sent.inspect_err(|error| self.disconnect_if_silent(error))?)
    }

    /// A failure does not hold up the pause or the capture that follows.
    pub(super) async fn release_input(&mut self) {
        if let Some(machine) = &mut self.machine
            && let Err(error) = machine.release_input().await
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot release the keys of a VM");
        }
    }

    /// Returns the machine, unless its process still waits for a stream.
    fn started_machine(&mut self) -> Result<&mut Machine, CommandError> {
        let has_started = matches!(
            self.seen.borrow().phase,
            VmPhase::Booting { .. } | VmPhase::Running { .. } | VmPhase::Paused { .. }
        );
        if !has_started {
            return Err(CommandError::NoProcess);
        }
        self.machine()
    }
}
