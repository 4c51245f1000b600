//! Handles the end of a VM's process, and records it.

use std::{fs, io};

use client::failure::chain;
use common::cluster::clock;
use os::{
    failpoint,
    files::{if_there, remove_if_there},
};
use qemu::{
    console,
    exits::{Cause, End, Obstacle},
    machine::{Ending, Machine, MachineError, kill_recorded},
    names::DiskLayerName,
    record::{Stage, VmRecord},
};
use tokio::sync::oneshot;

use super::{Next, VmTask, answer};
use crate::{command::CommandError, ending, status::VmPhase};

/// An end without an exit code, at the present time.
pub(super) fn end_now(cause: Cause, detail: String) -> End {
    End {
        cause,
        detail,
        at: clock::of_host(),
        exit_code: None,
        obstacle: None,
        is_cut_short: false,
    }
}

impl VmTask {
    pub(super) async fn handle_end(&mut self, ending: Result<Ending, MachineError>) {
        if let Some(machine) = &mut self.machine {
            machine.drain_console().await;
        }
        let (cause, detail) = match ending {
            Ok(ending) => ending::explain(&ending, &self.console_log()),
            Err(error) => (Cause::Crash, chain(&error)),
        };
        self.process_ended(cause, detail).await;
    }

    /// Handles the loss of the VM's process. A boot in progress is tried again, or has failed.
    pub(super) async fn process_ended(&mut self, cause: Cause, detail: String) {
        let record = self.machine.as_ref().map(Machine::record);
        let boot = record.map_or(0, |record| record.boot);
        let preparing = record.is_some_and(|record| record.stage == Stage::Preparing);
        self.drop_machine();

        let under_way = self.boot.take();
        if let Some(shutdown) = self.shutdown.take() {
            return self.finish_shutdown(*shutdown, boot, cause, &detail);
        }
        if let Some(under_way) = under_way {
            let problem = format!("{detail} before the guest was up");
            let cause = ending::of_boot(cause);
            return self.boot_failed(under_way, cause, &problem).await;
        }

        if preparing {
            // The process never became a VM, so there is no end to record.
            self.update_ended_record(|record| record.stage = Stage::Preparing);
            let end = end_now(cause, detail);
            return self.publish(VmPhase::Ended { boot, end });
        }
        self.record_end(boot, cause, detail);
    }

    /// The stored console output of the guest.
    pub(super) fn console_log(&self) -> Vec<u8> {
        let path = self.engine.layout.vm(&self.name).console_log();
        console::read_log(&path).unwrap_or_else(|error| {
            tracing::debug!(vm = %self.name, %error, "cannot read a VM's console output");
            Vec::new()
        })
    }

    pub(super) async fn kill(&mut self, reason: &str) {
        if self.machine.is_none() && matches!(self.seen.borrow().phase, VmPhase::Ended { .. }) {
            // The process had already ended by itself.
            return;
        }
        self.boot = None;
        let boot = match &self.machine {
            Some(machine) => machine.record().boot,
            None => self
                .unresponsive
                .as_ref()
                .map_or(0, |lost| lost.record.boot),
        };
        self.end_process().await;
        self.record_end(boot, Cause::Stopped, reason.to_owned());
    }

    pub(super) async fn destroy(&mut self) -> Next {
        self.boot = None;
        let unused_layer = self.unused_layer();
        self.end_process().await;
        failpoint::reached("remove.process-ended");

        if let Some(layer) = unused_layer
            && let Err(error) = fs::remove_file(self.engine.layout.layer(&layer))
        {
            tracing::debug!(vm = %self.name, %error, "cannot remove an unused overlay; \
             it stays until unused files are collected");
        }
        failpoint::reached("remove.overlay-deleted");

        let deleted = self.delete_folder();
        failpoint::reached("remove.folder-deleted");
        match deleted {
            Err(error) => {
                tracing::warn!(vm = %self.name, %error, "cannot delete a VM's directory; trying again later");
                self.clear_busy();
                Next::Stay
            }
            Ok(()) => Next::Leave,
        }
    }

    pub(super) async fn replace(
        &mut self,
        done: oneshot::Sender<Result<(), CommandError>>,
    ) -> Next {
        self.boot = None;
        let killed = match &mut self.machine {
            Some(machine) => machine.start_kill().map_err(CommandError::from),
            None => self.kill_unresponsive().await.map_err(CommandError::from),
        };
        failpoint::reached("reset.struck");

        let gone = killed.and_then(|()| self.delete_folder().map_err(CommandError::Folder));
        let next = match gone {
            Ok(()) => Next::Leave,
            Err(_) => Next::Stay,
        };
        answer(done, gone);

        // The caller does not wait while the kernel frees the process's memory.
        if next == Next::Leave {
            self.end_process().await;
        }
        next
    }

    /// The overlay of a process whose guest never ran. Nothing else can refer to this overlay.
    pub(super) fn unused_layer(&self) -> Option<DiskLayerName> {
        let record = self.machine.as_ref()?.record();
        (!record.has_run)
            .then(|| record.layers.first().cloned())
            .flatten()
    }

    pub(super) async fn end_process(&mut self) {
        self.shutdown = None;
        let killed = match &mut self.machine {
            Some(machine) => machine.kill().await.map(drop),
            None => self.kill_unresponsive().await,
        };
        if let Err(error) = killed {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot kill a VM's process");
        }
        self.drop_machine();
    }

    /// Kills the process if the task has lost its connection to it.
    async fn kill_unresponsive(&mut self) -> Result<(), MachineError> {
        if let Some(lost) = &self.unresponsive {
            kill_recorded(&self.engine, &lost.record).await?;
            self.unresponsive = None;
        }
        Ok(())
    }

    /// Records that the VM's process has ended and why, so that a later agent can report it.
    pub(super) fn record_end(&self, boot: u64, cause: Cause, detail: String) {
        self.record_end_with_loss(boot, cause, detail, None);
    }

    /// `loss` says what a shutdown may have lost. If the guest has asked to end with a code, that replaces the cause.
    pub(super) fn record_end_with_loss(
        &self,
        boot: u64,
        cause: Cause,
        detail: String,
        loss: Option<String>,
    ) {
        let exit_code = self.seen.borrow().exits.requested_code;
        let mut end = match exit_code {
            Some(code) => end_now(
                Cause::Exited,
                format!("its guest ended it with the code {code}"),
            ),
            None => end_now(cause, detail),
        };
        end.exit_code = exit_code;
        if let Some(loss) = loss {
            end.detail = format!("{}; {loss}", end.detail);
            end.is_cut_short = true;
        }

        // QEMU reports a full disk only as text.
        end.obstacle = proto::wording::names_full_disk(&end.detail).then_some(Obstacle::HostDisk);
        self.save_end(boot, end);
    }

    pub(super) fn record_failure(
        &self,
        boot: u64,
        cause: Cause,
        detail: String,
        obstacle: Option<Obstacle>,
    ) {
        self.save_end(
            boot,
            End {
                obstacle,
                ..end_now(cause, detail)
            },
        );
    }

    fn save_end(&self, boot: u64, end: End) {
        let mut exits = self.seen.borrow().exits.clone();
        exits.end(boot, end.clone());
        self.update_ended_record(|record| {
            record.stage = Stage::Ended;
            record.exits = exits.clone();
        });
        self.seen.send_modify(|seen| seen.exits = exits);
        self.publish(VmPhase::Ended { boot, end });
    }

    /// Succeeds also if the folder is gone already.
    fn delete_folder(&self) -> io::Result<()> {
        if_there(fs::remove_dir_all(self.engine.layout.vm(&self.name).path())).map(drop)
    }

    /// Records in the VM's record, if there is one, that the VM has no process, and applies `change`.
    pub(super) fn update_ended_record(&self, change: impl FnOnce(&mut VmRecord)) {
        let dir = self.engine.layout.vm(&self.name);
        if let Err(error) = remove_if_there(&dir.page_file()) {
            tracing::warn!(vm = %self.name, %error, "cannot remove a VM's page file");
        }

        let saved = VmRecord::load(&dir).and_then(|record| match record {
            Some(mut record) => {
                record.process = None;
                record.paged_out.clear();
                record.shared.clear();
                change(&mut record);
                record.save(&dir)
            }
            None => Ok(()),
        });
        if let Err(error) = saved {
            tracing::warn!(vm = %self.name, error = %chain(&error), "cannot record how a VM ended");
        }
    }
}
