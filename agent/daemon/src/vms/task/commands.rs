//! Carries out the commands to a VM.

use client::failure::chain;
use qemu::{
    machine::{MachineError, freeze_disk},
    past::Cause,
};
use tokio::time::Instant;

use super::{Next, STOP_GRACE, VmTask, answer, devices, no_process};
use crate::vms::{
    command::{Command, CommandError},
    status::VmPhase,
};

impl VmTask {
    /// Carries out a command, and sends the answer if the caller expects one.
    pub(super) async fn carry_out(&mut self, command: Command) -> Next {
        let result = match command {
            Command::Boot {
                launch,
                patience,
                equipment,
            } => {
                let launch = self.begin(*launch);
                self.begin_boot(launch, equipment, patience, 1).await;
                Ok(())
            }
            Command::CannotStart { boot, problem } => {
                self.seen.send_modify(|seen| seen.past.begin(boot));
                self.has_ended(boot, Cause::StartFailed, problem);
                Ok(())
            }
            Command::Restore {
                launch,
                stream,
                shelf,
                paused,
            } => {
                let launch = self.begin(*launch);
                self.restore(launch, stream, &shelf, paused).await;
                Ok(())
            }
            Command::Pause => self.pause().await,
            Command::Resume => self.resume().await,
            Command::Stop => self.stop().await,
            Command::Kill => {
                self.kill("it was stopped").await;
                Ok(())
            }
            Command::Exit { code, done } => {
                self.exit(code).await;
                answer(done, ());
                return Next::Stay;
            }
            Command::Destroy => return self.destroy().await,
            Command::MakeWay { done } => return self.make_way(done).await,
            Command::PutAway { done } => {
                self.kill("it is suspended").await;
                answer(done, ());
                return Next::Stay;
            }
            Command::FreezeDisk {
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
            Command::GrowDisk { disk_bytes, done } => {
                answer(done, self.grow_disk(disk_bytes).await);
                return Next::Stay;
            }
            Command::SetShelf { shelf, done } => {
                let result = self.with_machine(async |machine| machine.set_shelf(&shelf).await);
                answer(done, result.await);
                return Next::Stay;
            }
            Command::Plug { devices, done } => {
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
            Command::HasDevices { done } => {
                let result = self.with_machine(async |machine| machine.plugged().await);
                answer(done, result.await.map(|all| !all.is_empty()));
                return Next::Stay;
            }
            Command::Unplug { done } => {
                answer(
                    done,
                    self.with_machine(async |machine| machine.unplug().await)
                        .await,
                );
                return Next::Stay;
            }
            Command::Prestart { launch, done } => {
                answer(done, self.prestart(*launch).await);
                return Next::Stay;
            }
            Command::Shape { shape, done } => {
                let result = self
                    .with_machine(async |machine| machine.shape(*shape).await)
                    .await;
                answer(done, result);
                return Next::Stay;
            }
            Command::Load { stream, done } => {
                let result = self
                    .with_machine(async |machine| machine.load(&stream).await)
                    .await;
                answer(done, result);
                return Next::Stay;
            }
            Command::Go {
                name,
                boot,
                then,
                shelf,
                done,
            } => {
                answer(done, self.go(name, boot, &shelf, then).await);
                return Next::Stay;
            }
            Command::GroupEnd { done } => {
                let result = self
                    .with_machine(async |machine| Ok((machine.group_end()?, machine.process().pid)))
                    .await;
                answer(done, result);
                return Next::Stay;
            }
            Command::Expect { done } => {
                let machine = self.machine.as_mut().ok_or_else(no_process);
                answer(
                    done,
                    machine.and_then(|machine| Ok((machine.expect()?, machine.come_first()))),
                );
                return Next::Stay;
            }
            Command::Prepare {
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
            Command::Unprepare(stream) => {
                let released = self
                    .machine
                    .as_mut()
                    .map(|machine| machine.release(&stream));
                if let Some(Err(error)) = released {
                    tracing::warn!(vm = %self.name, error = %chain(&error), "cannot save a VM's record");
                }
                return Next::Stay;
            }
            Command::Capture {
                stream,
                layer,
                disk_bytes,
                mode,
                afterwards,
                with,
                done,
            } => {
                let captured = self.capture(stream, layer, disk_bytes, mode, afterwards, with);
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
        self.guest.tell_time();
        self.seen.send_modify(|seen| seen.held = false);
        match &mut self.boot {
            // The guest had stopped for lack of disk space during its boot.
            Some(under_way) => {
                under_way.deadline = Instant::now() + under_way.patience;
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
