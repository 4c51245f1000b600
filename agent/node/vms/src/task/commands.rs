//! Carries out the commands to a VM.

use std::os::fd::OwnedFd;

use client::failure::chain;
use qemu::{
    checksum::CheckedStream,
    exits::Cause,
    layer_disk::AppLayerDisk,
    machine::{MachineError, freeze_disk},
    names::DiskLayerName,
};

use super::{Next, VmTask, answer};
use crate::{
    command::{CommandError, VmCommand},
    status::VmPhase,
};

impl VmTask {
    /// Carries out a command, and sends the answer if the caller expects one.
    pub(super) async fn carry_out(&mut self, command: VmCommand) -> Next {
        let is_action = command.is_action();
        let mut result = Ok(());

        match command {
            VmCommand::Boot {
                launch,
                timeout,
                equipment,
            } => {
                self.end_prestarted().await;
                let launch = self.note_start(*launch);
                self.begin_boot(launch, equipment, timeout, 1).await;
            }
            VmCommand::Restore {
                launch,
                stream,
                layer_disk,
                paused,
            } => {
                self.end_prestarted().await;
                let launch = self.note_start(*launch);
                self.restore(launch, stream, &layer_disk, paused).await;
            }
            VmCommand::CannotStart {
                boot,
                problem,
                obstacle,
            } => {
                self.seen.send_modify(|seen| seen.exits.begin(boot));
                self.record_failure(boot, Cause::StartFailed, problem, obstacle);
            }
            VmCommand::Pause => result = self.pause().await,
            VmCommand::Resume => result = self.resume().await,
            VmCommand::Stop(reason) => result = self.shut_down(reason).await,
            VmCommand::Exit(code) => self.exit(code),

            VmCommand::Kill => self.kill("it was stopped").await,
            VmCommand::LoseFiles { problem } => self.kill(&problem).await,
            VmCommand::EndSuspended { done } => {
                self.kill("it is suspended").await;
                answer(done, ());
            }
            VmCommand::Destroy => return self.destroy().await,
            VmCommand::Replace { done } => return self.replace(done).await,

            // The parent's part of a fork, in order.
            VmCommand::Expect { done } => answer(done, self.expected_capture()),
            VmCommand::Prepare(request) => self.prepare(request).await,
            VmCommand::Capture { request, done } => answer(done, self.capture(request).await),
            VmCommand::SaveWorkingSet(stream) => self.save_working_set(stream).await,
            VmCommand::Prefault => {
                if let Some(machine) = &mut self.machine {
                    machine.prefault().await;
                }
            }
            VmCommand::Unprepare(stream) => self.release_capture(&stream),

            // The child's part, in order.
            VmCommand::Prestart { launch, done } => answer(done, self.prestart(*launch).await),
            VmCommand::Load { stream, done } => answer(done, self.load(&stream).await),
            VmCommand::GroupEnd { done } => answer(done, self.group_end().await),
            VmCommand::Go {
                name,
                boot,
                then,
                layer_disk,
                done,
            } => answer(done, self.become_vm(name, boot, &layer_disk, then).await),

            VmCommand::Throttle(throttle) => self.throttle(throttle).await,
            VmCommand::PageOut { disk_reserve, done } => {
                answer(done, self.page_out(disk_reserve).await)
            }

            VmCommand::FreezeDisk {
                layer,
                disk_bytes,
                done,
            } => answer(done, self.freeze_disk(&layer, disk_bytes).await),
            VmCommand::GrowDisk { disk_bytes, done } => {
                answer(done, self.grow_disk(disk_bytes).await)
            }
            VmCommand::Grant { process, new, done } => answer(done, self.grant(process, new).await),
            VmCommand::LimitCpus {
                cpus,
                own_percent,
                done,
            } => answer(done, self.limit_cpus(cpus, own_percent)),
            VmCommand::SetLayerDisk { layer_disk, done } => {
                answer(done, self.set_layer_disk(&layer_disk).await)
            }
            VmCommand::OpenWindow { done } => answer(done, self.open_window().await),
            VmCommand::Plug { devices, done } => answer(done, self.plug_devices(&devices).await),
            VmCommand::HasDevices { done } => answer(done, self.has_devices().await),
            VmCommand::Unplug { done } => answer(done, self.unplug_devices().await),

            VmCommand::DumpScreen { done } => answer(done, self.dump_screen().await),
            VmCommand::ConnectViewer { done } => answer(done, self.connect_viewer().await),
            VmCommand::SendInput { events, done } => answer(done, self.send_input(&events).await),
            VmCommand::ReleaseInput => self.release_input().await,
        }

        if is_action {
            self.finish_action(result);
        }
        Next::Stay
    }

    fn finish_action(&mut self, result: Result<(), MachineError>) {
        if let Err(error) = result {
            tracing::warn!(vm = %self.name, error = %chain(&error), "a command to a VM failed");
            self.disconnect_if_silent(&error);
        }
        self.clear_busy();
    }

    async fn load(&mut self, stream: &CheckedStream) -> Result<(), CommandError> {
        Ok(self.machine()?.load(stream).await?)
    }

    async fn group_end(&mut self) -> Result<(OwnedFd, u32), CommandError> {
        let machine = self.machine()?;
        Ok((machine.group_end().await?, machine.process().pid))
    }

    async fn open_window(&mut self) -> Result<Option<std::fs::File>, CommandError> {
        Ok(self.machine()?.open_window().await?)
    }

    async fn set_layer_disk(&mut self, files: &AppLayerDisk) -> Result<(), CommandError> {
        Ok(self.machine()?.set_layer_disk(files).await?)
    }

    async fn freeze_disk(
        &self,
        next: &DiskLayerName,
        disk_bytes: u64,
    ) -> Result<Option<Vec<DiskLayerName>>, CommandError> {
        if self.machine.is_some() {
            return Err(CommandError::HasProcess);
        }
        Ok(freeze_disk(&self.engine, &self.name, next, disk_bytes).await?)
    }

    async fn grow_disk(&mut self, bytes: u64) -> Result<(), CommandError> {
        // The disk of a guest that was loaded but not started may be inactive in QEMU.
        if !matches!(self.seen.borrow().phase, VmPhase::Running { .. }) {
            return Err(CommandError::NotRunning);
        }
        let grown = self.machine()?.grow_disk(bytes).await;
        Ok(grown.inspect_err(|error| self.disconnect_if_silent(error))?)
    }

    async fn pause(&mut self) -> Result<(), MachineError> {
        self.release_input().await;
        let Some(machine) = &self.machine else {
            return Ok(());
        };
        machine.pause().await?;
        self.publish(VmPhase::Paused {
            boot: machine.record().boot,
        });
        Ok(())
    }

    pub(super) async fn resume(&mut self) -> Result<(), MachineError> {
        let Some(machine) = &mut self.machine else {
            return Ok(());
        };
        if let Err(problem) = self.fence.admit(&self.name, machine.process()).await {
            // The next plan repeats the command.
            tracing::warn!(vm = %self.name, %problem, "cannot resume a VM yet");
            return Ok(());
        }

        machine.resume().await?;
        self.guest.send_time();
        self.seen.send_modify(|seen| seen.stays_paused = false);

        match &mut self.boot {
            // The guest had stopped for lack of disk space during its boot.
            Some(under_way) => {
                under_way.timer = machine.timer(under_way.timeout);
                let boot = under_way.launch.boot;
                self.publish(VmPhase::Booting { boot });
            }
            None => self.publish_running(),
        }
        Ok(())
    }
}
