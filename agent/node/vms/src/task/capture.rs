//! Captures the VM, copies its memory in advance, and merges layers of its disk.

use client::failure::chain;
use os::priority::RaisedPriority;
use qemu::{
    machine::{
        Machine, MachineError, NotReady,
        capture::{
            AfterCapture, CaptureError, CaptureRequest, Captured, Expected, PrepareRequest,
            ShareStep,
        },
    },
    names::StreamName,
};
use storage::names;
use tokio_util::sync::CancellationToken;
use ulid::Ulid;

use super::VmTask;
use crate::status::{Throttle, VmPhase};

/// Waits until forks of the guest could run without its kernel's file and its disk for the first boot. Returns the
/// priority for the capture.
async fn make_capturable(
    machine: &mut Machine,
    cancel: &CancellationToken,
) -> Result<RaisedPriority, CaptureError> {
    let kernel = machine.wait_for_kernel(cancel).await;
    if cancel.is_cancelled() {
        return Err(CaptureError::Cancelled);
    }
    kernel?;

    let priority = machine.raise_priority();
    machine.detach_seed().await?;
    Ok(priority)
}

impl VmTask {
    pub(super) fn expected_capture(&self) -> Result<(Expected, RaisedPriority), CaptureError> {
        let machine = self.machine.as_ref().ok_or(NotReady::NoProcess)?;
        Ok((machine.expected_capture()?, machine.raise_priority()))
    }

    /// Prepares a capture that may still be cancelled. If this fails, the capture tries again.
    pub(super) async fn prepare(&mut self, request: PrepareRequest) {
        let preparing = async {
            let machine = self.machine.as_mut().ok_or(NotReady::NoProcess)?;
            let _priority = make_capturable(machine, &request.cancel).await?;
            machine.prepare(request).await
        };
        if let Err(error) = preparing.await {
            tracing::debug!(vm = %self.name, error = %chain(&error), "cannot prepare a capture");
        }
    }

    pub(super) async fn capture(
        &mut self,
        request: CaptureRequest,
    ) -> Result<Captured, CaptureError> {
        let running = self.is_guest_running();
        let after_capture = request.after_capture;
        self.release_input().await;

        let machine = self.machine.as_mut().ok_or(NotReady::NoProcess)?;
        let _priority = make_capturable(machine, &request.cancel).await?;

        if after_capture == AfterCapture::StayPaused {
            self.seen.send_modify(|seen| seen.stays_paused = true);
        }
        let result = machine.capture(request, running).await;

        let boot = machine.record().boot;
        if running && after_capture == AfterCapture::Resume {
            self.guest.send_time();
        }
        if after_capture == AfterCapture::StayPaused && result.is_ok() {
            self.publish(VmPhase::Paused { boot });
        }
        if let Err(CaptureError::Machine(error)) = &result {
            self.disconnect_if_silent(error);
        }
        if running
            && after_capture == AfterCapture::StayPaused
            && result.is_err()
            && let Err(error) = self.settle_failed_capture().await
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot continue a VM after its capture failed");
            self.disconnect_if_silent(&error);
        }
        result
    }

    /// Handles a guest that was to stay paused after its capture. The capture may have failed before or after the pause.
    async fn settle_failed_capture(&mut self) -> Result<(), MachineError> {
        let Some(machine) = &mut self.machine else {
            return Ok(());
        };

        if machine.is_running().await? {
            self.seen.send_modify(|seen| seen.stays_paused = false);
            self.guest.send_time();
            return machine.update_record(|record| record.stays_paused = false);
        }

        // The reconciler resumes the guest when the operation has ended.
        let boot = machine.record().boot;
        self.publish(VmPhase::Paused { boot });
        Ok(())
    }

    pub(super) async fn save_working_set(&mut self, stream: StreamName) {
        if let Some(machine) = &mut self.machine
            && let Err(error) = machine.save_working_set(stream).await
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "a snapshot gets no working set");
            self.disconnect_if_silent(&error);
        }
    }

    pub(super) fn release_capture(&mut self, stream: &StreamName) {
        if let Some(machine) = &mut self.machine
            && let Err(error) = machine.release(stream)
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot save a VM's record");
        }
    }

    /// Removes the disk for the first boot. If this fails, the next capture tries again.
    pub(super) async fn detach_seed(&mut self) {
        if let Some(machine) = &mut self.machine
            && let Err(error) = machine.detach_seed().await
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot remove the disk for the first boot");
            self.disconnect_if_silent(&error);
        }
    }

    pub(super) async fn merge(&mut self) {
        let Some(machine) = &mut self.machine else {
            return;
        };
        let name = names::layer_name(Ulid::generate().0);
        if let Err(error) = machine.continue_merge(name).await {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot merge layers of a VM's disk; \
             its chain is unchanged");
            self.disconnect_if_silent(&error);
        }
    }

    pub(super) async fn free_sealed_pages(&mut self) {
        if let Some(machine) = &mut self.machine
            && let Err(error) = machine.free_sealed_pages().await
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot return a VM's unused memory to the host");
            if let CaptureError::Machine(error) = &error {
                self.disconnect_if_silent(error);
            }
        }
    }

    pub(super) async fn share_layer(&mut self) {
        let Some(machine) = &mut self.machine else {
            return;
        };

        let step = machine.share_layer().await;
        // Each step has paused the guest, and so its clock.
        if matches!(step, Ok(ShareStep::Finished) | Err(_)) && self.is_guest_running() {
            self.guest.send_time();
        }

        if let Err(error) = step {
            tracing::warn!(vm = %self.name, error = %chain(&error), "a VM keeps its own copy of a memory layer");
            if let CaptureError::Machine(error) = &error {
                self.disconnect_if_silent(error);
            }
        }
    }

    fn is_guest_running(&self) -> bool {
        let seen = self.seen.borrow();
        matches!(seen.phase, VmPhase::Running { .. }) && seen.paging.throttle == Throttle::Off
    }

    pub(super) async fn copy_early(&mut self) {
        let Some(machine) = &mut self.machine else {
            return;
        };
        if let Err(error) = machine
            .copy_early(names::base_name(Ulid::generate().0))
            .await
        {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot copy a VM's memory in advance; \
             its next fork does it");
            if let CaptureError::Machine(error) = &error {
                self.disconnect_if_silent(error);
            }
        }
    }
}
