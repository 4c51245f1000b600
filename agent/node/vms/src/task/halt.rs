//! Handles guests that QEMU stops by itself: when the host's disk is full, and when KVM fails.

use std::time::Duration;

use client::failure::chain;
use qemu::{exits::Cause, host, machine::GuestState};
use tokio::time::Instant;

use super::VmTask;
use crate::status::VmPhase;

/// Interval between two checks of the free space while a guest waits for it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Free bytes that a guest needs to continue, or a twentieth of the file system if that is less. With less space, the
/// guest would soon stop again.
const ENOUGH: u64 = 64 << 20;

impl VmTask {
    /// Handles QEMU's event that the guest has stopped, and finds out why.
    pub(super) async fn handle_guest_stop(&mut self) {
        let Some(machine) = &self.machine else { return };
        let boot = machine.record().boot;
        match machine.state().await {
            Ok(GuestState::DiskFull) => {
                tracing::warn!(vm = %self.name, "a VM is stopped: its host's disk is full");
                self.check_disk_at = Some(Instant::now() + POLL_INTERVAL);
                self.seen.send_modify(|seen| seen.disk_full = true);
                self.publish(VmPhase::Paused { boot });
            }
            Ok(GuestState::Broken(log)) => self.kill_broken(&log).await,
            Ok(GuestState::Running | GuestState::Paused) => {}
            Err(error) => self.disconnect_if_silent(&error),
        }
    }

    /// Checks whether the host's disk has space again. If so, the reconciler resumes the guest, unless a user has
    /// paused it.
    pub(super) fn check_disk_space(&mut self) {
        let root = self.engine.layout.root();
        let has_space =
            host::disk_space(root).is_ok_and(|space| space.free >= ENOUGH.min(space.total / 20));
        self.check_disk_at = (!has_space).then(|| Instant::now() + POLL_INTERVAL);
        if has_space {
            self.seen.send_modify(|seen| seen.disk_full = false);
        }
    }

    /// Kills a process whose guest can never continue. The restart policy then applies, as after a crash.
    async fn kill_broken(&mut self, log: &str) {
        let detail = match log {
            "" => "QEMU could not continue the guest".to_owned(),
            log => format!("QEMU could not continue the guest: {log}"),
        };
        let Some(machine) = &mut self.machine else {
            return;
        };
        if let Err(error) = machine.kill().await {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot kill a VM's process");
        }
        self.process_ended(Cause::Crash, detail).await;
    }
}
