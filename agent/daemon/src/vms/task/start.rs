//! How a VM gets its process: from a boot, from a snapshot, or from an earlier agent.

use std::time::Duration;

use client::failure::chain;
use qemu::{
    checksum::{CheckedStream, StreamRef},
    console,
    exits::{Cause, End},
    layer_disk::LayerDisk,
    machine::{GuestState, Launch, Machine, MachineError, RescueOutcome},
    names::VmName,
    record::{Stage, VmRecord},
    spec::Start,
};
use tokio::time::Instant;

use super::{ASK_AGAIN, Boot, Next, VmTask, devices};
use crate::{
    cluster::clock,
    helpers::fence::FenceError,
    vms::{
        command::{AfterLoad, BootAttachments, CommandError},
        status::VmPhase,
    },
};

/// Number of attempts to boot. Under emulation on a busy host, a guest's kernel sometimes hangs early.
const BOOT_ATTEMPTS: u32 = 2;

/// Reasons why a started process cannot run its guest.
#[derive(Debug, thiserror::Error)]
enum CannotRun {
    /// A command to QEMU failed.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// The guest cannot get its disk, layers or devices.
    #[error(transparent)]
    BootAttachments(#[from] CommandError),
    /// The fencing does not allow the VM to run.
    #[error("it is not allowed to run here now")]
    Fenced(#[source] FenceError),
}

impl VmTask {
    /// Records that a process is about to start. Copies the VM's past into the new process's record.
    pub(super) fn begin(&self, mut launch: Launch) -> Launch {
        self.seen.send_modify(|seen| {
            seen.exits.begin(launch.boot);
            launch.exits = seen.exits.clone();
        });
        launch
    }

    /// Starts the guest of a new process. If the fencing does not allow that, kills the process.
    async fn let_run(&self, machine: &mut Machine) -> Result<(), CannotRun> {
        if let Err(problem) = self.fence.admit(&self.name, machine.process()).await {
            machine.kill().await?;
            return Err(CannotRun::Fenced(problem));
        }
        machine.resume().await?;
        Ok(())
    }

    pub(super) async fn begin_boot(
        &mut self,
        mut launch: Launch,
        mut equipment: BootAttachments,
        timeout: Duration,
        attempt: u32,
    ) {
        let boot = launch.boot;
        self.publish(VmPhase::Booting { boot });
        let mut has_new_agent = false;
        let started = async {
            if let Some(installer) = equipment.installer.take() {
                let outcome = installer.run(&self.engine, &launch).await?;
                has_new_agent = outcome == RescueOutcome::Done;
                if outcome == RescueOutcome::TimedOut {
                    tracing::warn!(vm = %self.name, "the installer of the guest agent did not end; booting anyway");
                }
                launch.new_layer = false;
            }
            let mut machine = Machine::launch(&self.engine, launch.clone()).await?;
            let equipped = async {
                // The VM may have been resized while it was stopped.
                machine.ensure_disk_size(launch.disk_bytes).await?;
                machine.set_layer_disk(&equipment.layer_disk).await?;
                devices::plug(&self.engine, &mut machine, &equipment.devices).await
            };
            if let Err(error) = equipped.await {
                machine.kill().await?;
                return Err(error.into());
            }
            self.let_run(&mut machine).await?;
            Ok::<_, CannotRun>(machine)
        };
        match started.await {
            Ok(machine) => {
                let ready = machine.ready();
                let contact = (launch.start == Start::Firmware).then(|| self.guest.watch());
                let new_agent = (has_new_agent && contact.is_none()).then(|| self.guest.watch());
                self.take_machine(machine);
                let deadline = Instant::now() + timeout;
                self.boot = Some(Boot {
                    launch,
                    equipment,
                    timeout,
                    attempt,
                    deadline,
                    ready,
                    contact,
                    new_agent,
                });
            }
            Err(error) => self.has_ended(boot, Cause::StartFailed, chain(&error)),
        }
    }

    pub(super) async fn boot_timed_out(&mut self) {
        let Some(boot) = self.boot.take() else { return };
        let waited = boot.timeout.as_secs_f64();
        let lacks_only_agent = boot.new_agent.is_some() && *boot.ready.borrow();
        if lacks_only_agent || (boot.launch.start == Start::Firmware && self.asks_for_login()) {
            tracing::warn!(vm = %self.name, "the guest has booted, but its agent does not answer");
            self.guest.expect_agent(false);
            return self.publish_running();
        }
        self.end_process().await;
        let problem = format!("the guest did not say that it is ready within {waited} s");
        self.boot_failed(boot, Cause::BootFailed, &problem).await;
    }

    /// Returns whether the guest has printed a login prompt since the console's log began.
    fn asks_for_login(&self) -> bool {
        let log = self.engine.layout.vm(&self.name).console_log();
        // Without a readable log, the boot counts as failed.
        let log = console::read_log(&log).unwrap_or_default();
        String::from_utf8_lossy(&log).contains(console::LOGIN)
    }

    /// Boots again, or gives up after the last attempt.
    pub(super) async fn boot_failed(&mut self, boot: Boot, cause: Cause, problem: &str) {
        if boot.attempt < BOOT_ATTEMPTS {
            tracing::warn!(vm = %self.name, problem, "booting again");
            let why = format!("booting again: {problem}");
            self.seen.send_modify(|seen| seen.boots_again = Some(why));
            let mut launch = boot.launch;
            launch.new_layer = false;
            launch.has_run = true;
            return self
                .begin_boot(launch, boot.equipment, boot.timeout, boot.attempt + 1)
                .await;
        }
        let (number, times) = (boot.launch.boot, boot.attempt);
        self.has_ended(
            number,
            cause,
            format!("{}{problem}, {times} times", proto::Cause::BootTimeout),
        );
    }

    pub(super) async fn restore(
        &mut self,
        launch: Launch,
        stream: StreamRef,
        layer_disk: &LayerDisk,
        paused: bool,
    ) {
        let boot = launch.boot;
        let started = async {
            // The stream is verified while the process starts.
            let checked = CheckedStream::check(&self.engine.bases, stream);
            let launched = Machine::launch(&self.engine, launch);
            let (checked, launched) = tokio::join!(checked, launched);
            let mut machine = launched?;
            let loaded = match &checked {
                Ok(stream) => match machine.load(stream).await {
                    Ok(()) => machine.set_layer_disk(layer_disk).await,
                    failed => failed,
                },
                Err(incompatible) => Err(MachineError::Load(chain(incompatible))),
            };
            if let Err(error) = loaded {
                machine.kill().await?;
                return Err(error.into());
            }
            if paused {
                machine.claim()?;
            } else {
                self.let_run(&mut machine).await?;
            }
            Ok::<_, CannotRun>(machine)
        };
        match started.await {
            Ok(machine) => {
                self.take_machine(machine);
                self.publish(if paused {
                    VmPhase::Paused { boot }
                } else {
                    VmPhase::Running { boot }
                });
            }
            Err(error) => self.has_ended(boot, Cause::StartFailed, chain(&error)),
        }
    }

    pub(super) async fn prestart(&mut self, launch: Launch) -> Result<(), CommandError> {
        let runs = |machine: &Machine| machine.record().stage == Stage::Running;
        if self.machine.as_ref().is_some_and(runs) {
            return Err(CommandError::Runs);
        }
        if self.machine.is_some() {
            self.end_process().await;
        }
        match Machine::launch(&self.engine, launch).await {
            Ok(machine) => {
                self.take_machine(machine);
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(super) async fn go(
        &mut self,
        name: VmName,
        boot: u64,
        layer_disk: &LayerDisk,
        then: AfterLoad,
    ) -> Result<Instant, CommandError> {
        if name != self.name {
            self.with_machine(async |machine| machine.rename(&name))
                .await?;
            self.name = name;
        }
        if then != AfterLoad::Pause
            && let Some(machine) = &self.machine
        {
            self.fence.admit(&self.name, machine.process()).await?;
        }
        let since = self
            .with_machine(async |machine| {
                machine.set_boot(boot);
                machine.set_layer_disk(layer_disk).await?;
                match then {
                    AfterLoad::Pause => machine.claim().map(|()| Instant::now()),
                    AfterLoad::Run => machine.resume().await,
                    AfterLoad::Arrive => machine.arrive().await,
                }
            })
            .await?;
        self.publish(match then {
            AfterLoad::Pause => VmPhase::Paused { boot },
            AfterLoad::Run | AfterLoad::Arrive => VmPhase::Running { boot },
        });
        Ok(since)
    }

    /// Connects to the process in the VM's record, if it still exists. Called when the agent starts, and again while
    /// the process does not answer.
    pub async fn adopt(&mut self) -> Next {
        self.silent = None;
        let dir = self.engine.layout.vm(&self.name);
        let record = match VmRecord::load(&dir) {
            Ok(Some(record)) => record,
            // The folder is new or partly deleted. In both cases, no process runs under this name, and the VM may never
            // be requested again.
            Ok(None) => return self.destroy().await,
            Err(error) => {
                // Without a readable record, the VM's process must not be touched.
                tracing::error!(vm = %self.name, error = %chain(&error), "cannot read a VM's record");
                return self.stay(VmPhase::Unknown);
            }
        };
        self.seen.send_modify(|seen| {
            seen.has_run = record.has_run;
            seen.held = record.held;
            seen.exits = record.exits.clone();
        });
        if record.stage == Stage::Ended {
            let end = record.exits.last.unwrap_or_else(|| End {
                cause: Cause::Unseen,
                detail: "it ended".to_owned(),
                at: clock::of_host(),
                exit_code: None,
            });
            // If the last start failed, the record still describes the process before it, so take the later boot.
            let boot = record.boot.max(record.exits.boot);
            return self.stay(VmPhase::Ended { boot, end });
        }
        let (boot, has_run) = (record.boot, record.has_run);
        if record.stage == Stage::Preparing {
            // The process never ran its guest, so nothing is lost if it is started again.
            if let Err(error) = Machine::end_unfinished(&self.engine, &record).await {
                tracing::warn!(vm = %self.name, error = %chain(&error), "cannot kill a process that was being started");
            }
            self.publish(VmPhase::Absent);
            return match has_run {
                true => Next::Stay,
                // The process may have waited for a fork without ever belonging to a VM. If a VM was intended, the
                // reconciler starts it again.
                false => self.destroy().await,
            };
        }
        let other_host_boot = record.host_boot != self.engine.host_boot;
        let line = self.guest.line();
        let console = self.console.clone();
        let adopted = Machine::adopt(&self.engine, &self.name, record, console, Some(&line));
        match adopted.await {
            Ok(Some(machine)) => {
                let state = machine.state().await;
                self.take_machine(machine);
                match state {
                    Ok(GuestState::Running) => self.publish(VmPhase::Running { boot }),
                    Ok(GuestState::Paused) => self.publish(VmPhase::Paused { boot }),
                    Ok(GuestState::DiskFull | GuestState::Broken(_)) => self.stood_still().await,
                    Err(error) => self.lost_touch(&error),
                }
            }
            Ok(None) => {
                let (cause, detail) = if other_host_boot {
                    (Cause::HostLost, "its host was restarted")
                } else {
                    (Cause::Unseen, "QEMU ended while the agent was away")
                };
                self.has_ended(boot, cause, detail.to_owned());
            }
            Err(error) => {
                tracing::warn!(vm = %self.name, error = %chain(&error), "a VM's process does not answer");
                self.publish(VmPhase::Unknown);
                self.silent = Some(Instant::now() + ASK_AGAIN);
            }
        }
        Next::Stay
    }

    pub(super) fn stay(&self, phase: VmPhase) -> Next {
        self.publish(phase);
        Next::Stay
    }
}
