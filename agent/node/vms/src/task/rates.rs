//! Passes the limits of a VM's disks to its process.

use client::failure::chain;
use qemu::machine::{Machine, MachineError};

use super::VmTask;
use crate::{guest::Guest, status::VmPhase};

/// Gives a process the current limits of its guest, if they are known.
pub(super) async fn limit_disks(machine: &mut Machine, guest: &Guest) -> Result<(), MachineError> {
    let rates = *guest.limits().disk().borrow();
    match rates {
        Some(rates) => machine.limit_disks(rates).await,
        None => Ok(()),
    }
}

impl VmTask {
    /// Updates the limits of a guest that has been started. Any other process may have no disks yet.
    pub(super) async fn update_disk_rates(&mut self) {
        let has_started = matches!(
            self.seen.borrow().phase,
            VmPhase::Booting { .. } | VmPhase::Running { .. } | VmPhase::Paused { .. }
        );

        if has_started
            && let Some(machine) = &mut self.machine
            && let Err(error) = limit_disks(machine, &self.guest).await
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot limit the rates of a VM's disks");
            self.disconnect_if_silent(&error);
        }
    }
}
