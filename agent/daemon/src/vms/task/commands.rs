//! Carries out the commands to a VM.

use client::failure::chain;
use qemu::{
    exits::Cause,
    machine::{MachineError, freeze_disk},
};
use tokio::time::Instant;

use super::{Next, STOP_GRACE, VmTask, answer, devices, no_process};
use crate::vms::{
    command::{CommandError, VmCommand},
    status::VmPhase,
};

impl VmTask {
    /// Carries out a command, and sends the answer if the caller expects one.
    pub(super) async fn carry_out(&mut self, command: VmCommand) -> Next {
        let result = match command {
            VmCommand::Boot {
                launch,
                timeout,
                equipment,
            } => {
                let launch = self.begin(*launch);
                self.begin_boot(launch, equipment, timeout, 1).await;
                Ok(())
            }
            VmCommand::CannotStart { boot, problem } => {
                self.seen.send_modify(|seen| seen.exits.begin(boot));
                self.has_ended(boot, Cause::StartFailed, problem);
                Ok(())
            }
            VmCommand::Restore {
                launch,
                stream,
                layer_disk,
                paused,
            } => {
                let launch = self.begin(*launch);
                self.restore(launch, stream, &layer_disk, paused).await;
                Ok(())
            }
            VmCommand::Pause => self.pause().await,
            VmCommand::Resume => self.resume().await,
            VmCommand::Stop => self.stop().await,
            VmCommand::Kill => {
                self.kill("it was stopped").await;
                Ok(())
            }
            VmCommand::Exit { code, done } => {
                self.exit(code).await;
                answer(done, ());
                return Next::Stay;
            }
            VmCommand::Destroy => return self.destroy().await,
            VmCommand::Replace { done } => return self.replace(done).await,
            VmCommand::EndSuspended { done } => {
                self.kill("it is suspended").await;
                answer(done, ());
                return Next::Stay;
            }
            VmCommand::FreezeDisk {
                layer,
                disk_bytes,
                done,
            } => {
                let frozen = match self.machine {
                    Some(_) => Err(CommandError::HasProcess),
                    None => freeze_disk(&self.engine, &self.name, &layer, disk_bytes)
                        .await
                        .map_err(CommandError::from),
                };
                answer(done, frozen);
                return Next::Stay;
            }
            VmCommand::Throttle(throttle) => {
                self.throttle(throttle).await;
                return Next::Stay;
            }
            VmCommand::PageOut { disk_reserve, done } => {
                answer(done, self.page_out(disk_reserve).await);
                return Next::Stay;
            }
            VmCommand::GrowDisk { disk_bytes, done } => {
                answer(done, self.grow_disk(disk_bytes).await);
                return Next::Stay;
            }
            VmCommand::SetLayerDisk { layer_disk, done } => {
                let result =
                    self.with_machine(async |machine| machine.set_layer_disk(&layer_disk).await);
                answer(done, result.await);
                return Next::Stay;
            }
            VmCommand::Plug { devices, done } => {
                let result = match &mut self.machine {
                    Some(machine) => devices::plug(&self.engine, machine, &devices).await,
                    None => Err(CommandError::NoProcess),
                };
                if let Err(CommandError::Machine(error)) = &result {
                    self.lost_touch(error);
                }
                answer(done, result);
                return Next::Stay;
            }
            VmCommand::HasDevices { done } => {
                let result = self.with_machine(async |machine| machine.plugged().await);
                answer(done, result.await.map(|all| !all.is_empty()));
                return Next::Stay;
            }
            VmCommand::Unplug { done } => {
                answer(
                    done,
                    self.with_machine(async |machine| machine.unplug().await)
                        .await,
                );
                return Next::Stay;
            }
            VmCommand::Prestart { launch, done } => {
                answer(done, self.prestart(*launch).await);
                return Next::Stay;
            }
            VmCommand::Shape { shape, done } => {
                let result = self
                    .with_machine(async |machine| machine.shape(*shape).await)
                    .await;
                answer(done, result);
                return Next::Stay;
            }
            VmCommand::Load { stream, done } => {
                let result = self
                    .with_machine(async |machine| machine.load(&stream).await)
                    .await;
                answer(done, result);
                return Next::Stay;
            }
            VmCommand::Go {
                name,
                boot,
                then,
                layer_disk,
                done,
            } => {
                answer(done, self.go(name, boot, &layer_disk, then).await);
                return Next::Stay;
            }
            VmCommand::GroupEnd { done } => {
                let result = self
                    .with_machine(async |machine| Ok((machine.group_end()?, machine.process().pid)))
                    .await;
                answer(done, result);
                return Next::Stay;
            }
            VmCommand::Expect { done } => {
                let machine = self.machine.as_mut().ok_or_else(no_process);
                answer(
                    done,
                    machine.and_then(|machine| Ok((machine.expect()?, machine.raise_priority()))),
                );
                return Next::Stay;
            }
            VmCommand::Prepare {
                stream,
                layer,
                mode,
            } => {
                let prepared = self.prepare(stream, layer, mode).await;
                if let Err(error) = prepared {
                    tracing::debug!(vm = %self.name, error = %chain(&error), "cannot prepare a capture");
                }
                return Next::Stay;
            }
            VmCommand::Unprepare(stream) => {
                let released = self
                    .machine
                    .as_mut()
                    .map(|machine| machine.release(&stream));
                if let Some(Err(error)) = released {
                    tracing::warn!(vm = %self.name, error = %chain(&error), "cannot save a VM's record");
                }
                return Next::Stay;
            }
            VmCommand::Capture {
                stream,
                layer,
                disk_bytes,
                mode,
                after_capture,
                with,
                done,
            } => {
                let captured = self.capture(stream, layer, disk_bytes, mode, after_capture, with);
                answer(done, captured.await);
                return Next::Stay;
            }
        };
        if let Err(error) = result {
            tracing::warn!(vm = %self.name, error = %chain(&error), "a command to a VM failed");
            self.lost_touch(&error);
        }
        self.not_busy();
        Next::Stay
    }

    async fn grow_disk(&mut self, bytes: u64) -> Result<(), CommandError> {
        // The disk of a guest that was loaded but not started may be inactive in QEMU.
        if !matches!(self.seen.borrow().phase, VmPhase::Running { .. }) {
            return Err(CommandError::NotRunning);
        }
        let machine = self.machine.as_mut().ok_or(CommandError::NoProcess)?;
        let grown = machine.grow_disk(bytes).await;
        Ok(grown.inspect_err(|error| self.lost_touch(error))?)
    }

    async fn pause(&mut self) -> Result<(), MachineError> {
        let Some(machine) = &self.machine else {
            return Ok(());
        };
        machine.pause().await?;
        self.publish(VmPhase::Paused {
            boot: machine.record().boot,
        });
        Ok(())
    }

    async fn resume(&mut self) -> Result<(), MachineError> {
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
        self.seen.send_modify(|seen| seen.held = false);
        match &mut self.boot {
            // The guest had stopped for lack of disk space during its boot.
            Some(under_way) => {
                under_way.deadline = Instant::now() + under_way.timeout;
                let boot = under_way.launch.boot;
                self.publish(VmPhase::Booting { boot });
            }
            None => self.publish_running(),
        }
        Ok(())
    }

    async fn stop(&mut self) -> Result<(), MachineError> {
        if let (Some(machine), None) = (&self.machine, self.stopping) {
            machine.press_power_button().await?;
            self.stopping = Some(Instant::now() + STOP_GRACE);
        }
        Ok(())
    }
}
