//! Takes over the VM of an earlier agent, as its record describes it.

use client::failure::chain;
use qemu::{
    exits::Cause,
    machine::{GuestState, Machine, kill_recorded},
    record::{Stage, VmRecord},
};

use super::{Next, VmTask, end::end_now};
use crate::{command::ShutdownReason, status::VmPhase};

impl VmTask {
    /// Connects to the process in the VM's record, if it still exists. Called when the agent starts, and again while
    /// the process does not answer.
    pub(super) async fn adopt(&mut self) -> Next {
        let earlier = self.unresponsive.take();
        let dir = self.engine.layout.vm(&self.name);
        let record = match VmRecord::load(&dir) {
            Ok(Some(record)) => record,
            // The folder is new or partly deleted. In both cases, no process runs under this name, and the VM may never
            // be requested again.
            Ok(None) => return self.destroy().await,
            Err(error) => {
                // Without a readable record, the VM's process must not be touched.
                tracing::error!(vm = %self.name, error = %chain(&error), "cannot read a VM's record");
                match earlier {
                    Some(lost) => self.reconnect_later(lost.record),
                    None => self.publish(VmPhase::Unknown),
                }
                return Next::Stay;
            }
        };

        self.seen.send_modify(|seen| {
            seen.has_run = record.has_run;
            seen.stays_paused = record.stays_paused;
            seen.exits = record.exits.clone();
        });

        match record.stage {
            Stage::Preparing => return self.discard_unclaimed(&record).await,
            Stage::Running => self.reconnect(record).await,
            Stage::Ended => self.publish_recorded_end(record),
        }
        Next::Stay
    }

    fn publish_recorded_end(&self, record: VmRecord) {
        // If the last start failed, the record still describes the process before it, so take the later boot.
        let boot = record.boot.max(record.exits.boot);
        let end = record
            .exits
            .last
            .unwrap_or_else(|| end_now(Cause::Unseen, "it ended".to_owned()));
        self.publish(VmPhase::Ended { boot, end });
    }

    /// Kills a process that never ran its guest. Nothing is lost if it is started again.
    async fn discard_unclaimed(&mut self, record: &VmRecord) -> Next {
        if let Err(error) = kill_recorded(&self.engine, record).await {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot kill a process that was being started");
        }
        self.publish(VmPhase::Absent);
        if record.has_run {
            return Next::Stay;
        }

        // The process may have waited for a fork without ever belonging to a VM. If a VM was intended, the reconciler
        // starts it again.
        self.destroy().await
    }

    async fn reconnect(&mut self, record: VmRecord) {
        let boot = record.boot;
        let other_host_boot = record.host_boot != self.engine.host_boot;
        let line = self.guest.line();
        let console = self.console.clone();

        let adopted = Machine::adopt(
            &self.engine,
            &self.name,
            record.clone(),
            console,
            Some(&line),
            &self.network_link,
        );
        match adopted.await {
            Ok(Some(machine)) => {
                let state = machine.state().await;
                self.set_machine(machine);
                if record.exits.requested_code.is_some() {
                    self.begin_shutdown(ShutdownReason::Requested);
                }
                match state {
                    Ok(GuestState::Running) => self.publish(VmPhase::Running { boot }),
                    Ok(GuestState::Paused) => self.publish(VmPhase::Paused { boot }),
                    Ok(GuestState::DiskFull | GuestState::Broken(_)) => {
                        self.handle_guest_stop().await
                    }
                    Err(error) => self.disconnect_if_silent(&error),
                }
            }
            Ok(None) => {
                let (cause, detail) = if other_host_boot {
                    (Cause::HostLost, "its host was restarted")
                } else {
                    (Cause::Unseen, "QEMU ended while the agent was away")
                };
                self.record_end(boot, cause, detail.to_owned());
            }
            Err(error) => {
                tracing::warn!(vm = %self.name, error = %chain(&error), "a VM's process does not answer");
                self.reconnect_later(record);
            }
        }
    }
}
