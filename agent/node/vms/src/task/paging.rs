//! Holds the guest and pages out its memory, when [`crate::pager`] asks for it.

use client::failure::chain;
use qemu::machine::capture::{CaptureError, PageOut};

use super::VmTask;
use crate::status::{Throttle, VmPhase};

impl VmTask {
    pub(super) async fn throttle(&mut self, throttle: Throttle) {
        if throttle != Throttle::Off {
            self.release_input().await;
        }

        let seen = self.seen.borrow().clone();
        let (Some(machine), VmPhase::Running { .. }) = (&mut self.machine, seen.phase) else {
            return;
        };

        let changed = match (seen.paging.throttle, throttle) {
            (Throttle::Off, Throttle::Off) => return,
            (Throttle::Off, _) => machine.pause().await,
            (_, Throttle::Off) => machine.resume().await.map(|_| self.guest.send_time()),
            // Only the reason has changed.
            (_, _) => Ok(()),
        };

        match changed {
            Ok(()) => self
                .seen
                .send_modify(|seen| seen.paging.throttle = throttle),
            Err(error) => {
                tracing::warn!(vm = %self.name, ?throttle, error = %chain(&error), "cannot hold or release a guest");
                self.disconnect_if_silent(&error);
            }
        }
    }

    pub(super) async fn page_out(&mut self, disk_reserve: u64) -> Result<PageOut, CaptureError> {
        let Some(machine) = &mut self.machine else {
            return Ok(PageOut::Nothing);
        };

        let result = machine.page_out(disk_reserve).await;
        self.seen
            .send_modify(|seen| seen.paging.bytes_on_disk = machine.paged_out_bytes());

        match &result {
            Ok(PageOut::Moved(_)) => self.guest.send_time(),
            Err(CaptureError::Machine(error)) => self.disconnect_if_silent(error),
            Ok(_) | Err(_) => {}
        }
        result
    }
}
