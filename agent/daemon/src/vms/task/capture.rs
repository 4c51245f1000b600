//! Captures the VM, copies its memory in advance, and merges layers of its disk.

use client::failure::chain;
use qemu::{
    machine::capture::{AfterCapture, CaptureError, Captured, Mode, Ticket},
    names::{LayerName, StreamName},
};
use ulid::Ulid;

use super::{VmTask, no_process};
use crate::{
    storage::names,
    vms::status::{Throttle, VmPhase},
};

impl VmTask {
    /// Prepares a capture that may still be cancelled.
    pub(super) async fn prepare(
        &mut self,
        stream: StreamName,
        layer: LayerName,
        mode: Mode,
    ) -> Result<(), CaptureError> {
        let machine = self.machine.as_mut().ok_or_else(no_process)?;
        machine.kernel_runs().await?;
        let _priority = machine.raise_priority();
        machine.detach_seed().await?;
        machine.prepare(&stream, &layer, mode).await
    }

    pub(super) async fn capture(
        &mut self,
        stream: StreamName,
        layer: LayerName,
        disk_bytes: u64,
        mode: Mode,
        after_capture: AfterCapture,
        with: Option<Ticket>,
    ) -> Result<Captured, CaptureError> {
        let seen = self.seen.borrow().clone();
        let running =
            matches!(seen.phase, VmPhase::Running { .. }) && seen.paging.throttle == Throttle::Off;
        let machine = self.machine.as_mut().ok_or_else(no_process)?;
        machine.kernel_runs().await?;
        let _priority = machine.raise_priority();
        machine.detach_seed().await?;
        if after_capture == AfterCapture::Hold {
            self.seen.send_modify(|seen| seen.held = true);
        }
        let result = machine
            .capture(
                &stream,
                &layer,
                disk_bytes,
                mode,
                running,
                after_capture,
                with,
            )
            .await;
        let boot = machine.record().boot;
        if running && after_capture == AfterCapture::Resume {
            self.guest.send_time();
        }
        if after_capture == AfterCapture::Hold && result.is_ok() {
            self.publish(VmPhase::Paused { boot });
        }
        if let Err(CaptureError::Machine(error)) = &result {
            self.lost_touch(error);
        }
        result
    }

    /// Removes the disk for the first boot. If this fails, the next capture tries again.
    pub(super) async fn detach_seed(&mut self) {
        if let Some(machine) = &mut self.machine
            && let Err(error) = machine.detach_seed().await
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot remove the disk for the first boot");
            self.lost_touch(&error);
        }
    }

    pub(super) async fn merge(&mut self) {
        let Some(machine) = &mut self.machine else {
            return;
        };
        let name = names::layer_name(Ulid::new().0);
        if let Err(error) = machine.continue_merge(name).await {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot merge layers of a VM's disk; \
             its chain is unchanged");
            self.lost_touch(&error);
        }
    }

    pub(super) async fn free_sealed_pages(&mut self) {
        if let Some(machine) = &mut self.machine
            && let Err(error) = machine.free_sealed_pages().await
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot return a VM's unused memory to the host");
            if let CaptureError::Machine(error) = &error {
                self.lost_touch(error);
            }
        }
    }

    pub(super) async fn copy_early(&mut self) {
        let Some(machine) = &mut self.machine else {
            return;
        };
        if let Err(error) = machine.copy_early(names::base_name(Ulid::new().0)).await {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot copy a VM's memory in advance; \
             its next fork does it");
            if let CaptureError::Machine(error) = &error {
                self.lost_touch(error);
            }
        }
    }
}
