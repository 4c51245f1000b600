//! How a VM gets its process: from a boot, or from a snapshot.

use std::time::Duration;

use client::failure::chain;
use common::metrics;
use helpers::fence::FenceError;
use os::failpoint;
use qemu::{
    checksum::{CheckedStream, StreamRef},
    console::{self, ReadyLine},
    exits::{Cause, Obstacle},
    layer_disk::AppLayerDisk,
    machine::{Launch, LoadProblem, Machine, MachineError, Rescue, RescueOutcome, StartPriority},
    names::VmName,
    record::Stage,
    spec::Start,
};
use storage::errors::StorageError;
use tokio::time::Instant;

use super::{
    VmTask,
    boot::{AgentAnswer, Boot, BootMethod, Silence},
    devices,
    rates::limit_disks,
};
use crate::{
    command::{AfterLoad, BootAttachments, CommandError},
    guest::seed,
    starter::Starter,
    status::VmPhase,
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
    /// The disk of the VM's image is missing or damaged.
    #[error(transparent)]
    Image(#[from] StorageError),
}

/// A process whose guest has begun to boot.
struct Booting {
    machine: Machine,
    agent: AgentAnswer,
    method: BootMethod,
}

impl VmTask {
    /// Records that a process is about to start. Copies the VM's past into the new process's record.
    pub(super) fn note_start(&self, mut launch: Launch) -> Launch {
        self.seen.send_modify(|seen| {
            seen.exits.begin(launch.boot);
            launch.exits = seen.exits.clone();
        });
        launch
    }

    /// Starts the guest of a new process, or only claims the process if `paused` is set. Kills the process if this
    /// fails: its guest may run already, and nothing else would end it.
    async fn admit(&self, machine: &mut Machine, paused: bool) -> Result<(), CannotRun> {
        let admitting = async {
            if paused {
                return Ok(machine.claim().await?);
            }
            limit_disks(machine, &self.guest).await?;
            let allowed = self.fence.admit(&self.name, machine.process()).await;
            allowed.map_err(CannotRun::Fenced)?;
            machine.resume().await?;
            Ok(())
        };

        let admitted = admitting.await;
        if admitted.is_err() {
            machine.kill().await?;
        }
        admitted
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

        match self.start_guest(&mut launch, &mut equipment, attempt).await {
            Ok(Booting {
                machine,
                agent,
                method,
            }) => {
                let timer = machine.timer(timeout);
                let ready = machine.ready();
                let silence = (launch.ready_line == ReadyLine::LoginOrSilence)
                    .then(|| Silence::new(machine.follow_console()));
                self.set_machine(machine);
                self.boot = Some(Boot {
                    launch,
                    equipment,
                    timeout,
                    attempt,
                    method,
                    timer,
                    ready,
                    contact: self.guest.watch(),
                    agent,
                    silence,
                });
            }
            Err(error) => self.record_end(boot, Cause::StartFailed, chain(&error)),
        }
    }

    /// Starts the guest from its starter, in the first attempt. Boots it otherwise, or if the starter does not load.
    async fn start_guest(
        &self,
        launch: &mut Launch,
        equipment: &mut BootAttachments,
        attempt: u32,
    ) -> Result<Booting, CannotRun> {
        equipment.storage.fetch_image_disk(equipment.image).await?;

        if attempt == 1
            && let Some(starter) = equipment.starter.as_ref()
        {
            match self
                .load_starter(starter, launch, &equipment.layer_disk)
                .await
            {
                Ok(mut machine) => {
                    failpoint::reached("starter.loaded");
                    self.admit(&mut machine, false).await?;
                    failpoint::reached("starter.resumed");
                    return Ok(Booting {
                        machine,
                        agent: AgentAnswer::Required,
                        method: BootMethod::Starter,
                    });
                }
                Err(error) => {
                    tracing::warn!(vm = %self.name, error = %chain(&error), "cannot load a starter; booting")
                }
            }
        }

        self.boot_machine(launch, equipment).await
    }

    /// Starts a process with the VM's disk, and loads a starter into it.
    async fn load_starter(
        &self,
        starter: &Starter,
        launch: &Launch,
        layer_disk: &AppLayerDisk,
    ) -> Result<Machine, MachineError> {
        let stream = CheckedStream::check(&self.engine.bases, starter.stream.clone())
            .await
            .map_err(|error| MachineError::Load(LoadProblem::BadStream(chain(&error))))?;

        let incoming = Launch {
            start: Start::Starter,
            priority: StartPriority::Awaited,
            ..launch.clone()
        };
        let mut machine = Machine::launch(&self.engine, incoming).await?;

        let loading = async {
            machine.load_starter(&stream, launch.disk_bytes).await?;
            machine.set_layer_disk(layer_disk).await
        };
        if let Err(error) = loading.await {
            machine.kill().await?;
            return Err(error);
        }
        Ok(machine)
    }

    /// Installs the guest agent if necessary, starts a process, gives it its attachments, and starts its guest.
    async fn boot_machine(
        &self,
        launch: &mut Launch,
        equipment: &mut BootAttachments,
    ) -> Result<Booting, CannotRun> {
        let has_new_agent = match equipment.installer.take() {
            Some(installer) => self.install_agent(installer, launch).await?,
            None => false,
        };
        let agent = match launch.start {
            Start::Firmware => AgentAnswer::Sufficient,
            _ if has_new_agent => AgentAnswer::Required,
            _ => AgentAnswer::Ignored,
        };

        let mut machine = Machine::launch(&self.engine, launch.clone()).await?;
        if let Err(error) = self.equip(&mut machine, launch.disk_bytes, equipment).await {
            machine.kill().await?;
            return Err(error.into());
        }

        self.admit(&mut machine, false).await?;
        Ok(Booting {
            machine,
            agent,
            method: BootMethod::Cold,
        })
    }

    /// Returns whether the installer has put a new agent on the disk.
    async fn install_agent(
        &self,
        installer: Rescue,
        launch: &mut Launch,
    ) -> Result<bool, MachineError> {
        let outcome = installer.run(&self.engine, launch).await?;
        if outcome == RescueOutcome::TimedOut {
            tracing::warn!(vm = %self.name, "the installer of the guest agent did not end; booting anyway");
        }
        launch.new_layer = false;
        Ok(outcome == RescueOutcome::Done)
    }

    async fn equip(
        &self,
        machine: &mut Machine,
        disk_bytes: u64,
        equipment: &BootAttachments,
    ) -> Result<(), CommandError> {
        // The VM may have been resized while it was stopped.
        machine.ensure_disk_size(disk_bytes).await?;
        machine.set_layer_disk(&equipment.layer_disk).await?;
        devices::plug(&self.engine, machine, &equipment.devices).await?;
        Ok(())
    }

    /// Counts a complete boot. A starter gets the blame for a failure only now: until then, it may have been the disk's.
    fn note_success(&self, boot: &Boot) {
        if boot.method == BootMethod::Starter {
            return metrics::boot("starter");
        }

        metrics::boot("cold");
        if let Some(starter) = &boot.equipment.starter {
            tracing::warn!(vm = %self.name, "a VM has booted after its starter failed; dropping the starter");
            metrics::starter("failed");
            starter.mark_faulty();
        }
    }

    pub(super) async fn finish_boot(&mut self) {
        let Some(boot) = self.boot.take() else { return };
        self.note_success(&boot);
        if boot.ends_at_login() {
            self.guest.expect_agent(self.guest.answers());
        }

        // A slow guest may not have read its settings yet. They then stay until its first capture.
        if !boot.is_only_silent() {
            self.detach_seed().await;
        }
        // If the process did not answer, the VM's condition stays unknown until the task has reconnected.
        if self.machine.is_some() {
            self.publish_running();
        }
    }

    pub(super) async fn check_boot_timeout(&mut self) {
        let Some(boot) = self.boot.take_if(|boot| boot.timer.has_expired()) else {
            return;
        };

        let waited = boot.timeout.as_secs_f64();
        if boot.lacks_only_agent()
            || (boot.launch.start == Start::Firmware && self.asks_for_login())
        {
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

        let times = boot.attempt;
        let detail = format!("{}{problem}, {times} times", proto::Cause::BootTimeout);
        self.record_failure(
            boot.launch.boot,
            cause,
            detail,
            Some(Obstacle::BootAttempts),
        );
    }

    pub(super) async fn restore(
        &mut self,
        launch: Launch,
        stream: StreamRef,
        layer_disk: &AppLayerDisk,
        paused: bool,
    ) {
        let boot = launch.boot;
        let restored = self.restore_machine(launch, stream, layer_disk, paused);
        match restored.await {
            Ok(machine) => {
                self.set_machine(machine);
                self.publish(if paused {
                    VmPhase::Paused { boot }
                } else {
                    VmPhase::Running { boot }
                });
            }
            Err(error) => self.record_end(boot, Cause::StartFailed, chain(&error)),
        }
    }

    /// Starts a process, loads the snapshot, and makes the process the VM.
    async fn restore_machine(
        &self,
        launch: Launch,
        stream: StreamRef,
        layer_disk: &AppLayerDisk,
        paused: bool,
    ) -> Result<Machine, CannotRun> {
        let (checked, launched) = tokio::join!(
            CheckedStream::check(&self.engine.bases, stream),
            Machine::launch(&self.engine, launch)
        );
        let mut machine = launched?;

        let loading = async {
            let stream = checked
                .map_err(|error| MachineError::Load(LoadProblem::BadStream(chain(&error))))?;
            machine.load(&stream).await?;
            machine.set_layer_disk(layer_disk).await
        };
        if let Err(error) = loading.await {
            machine.kill().await?;
            return Err(error.into());
        }

        self.admit(&mut machine, paused).await?;
        Ok(machine)
    }

    /// Ends a process whose guest never ran. An operation may have started one ahead, and then not used it.
    pub(super) async fn end_prestarted(&mut self) {
        if let Some(machine) = &self.machine
            && machine.record().stage != Stage::Running
        {
            self.end_process().await;
        }
    }

    /// Starts a process that waits for a stream, in place of an earlier one whose guest never ran.
    pub(super) async fn prestart(&mut self, launch: Launch) -> Result<(), CommandError> {
        self.end_prestarted().await;
        if self.machine.is_some() {
            return Err(CommandError::Runs);
        }

        let machine = Machine::launch(&self.engine, launch).await?;
        self.set_machine(machine);
        Ok(())
    }

    /// Turns a loaded process into the VM `name`. Returns the time at which its guest started.
    pub(super) async fn become_vm(
        &mut self,
        name: VmName,
        boot: u64,
        layer_disk: &AppLayerDisk,
        then: AfterLoad,
    ) -> Result<Instant, CommandError> {
        let machine = self.machine.as_mut().ok_or(CommandError::NoProcess)?;
        if name != self.name {
            machine.rename(&name)?;
            self.name = name;
        }
        if then != AfterLoad::Pause {
            self.fence.admit(&self.name, machine.process()).await?;
        }

        machine.set_boot(boot);
        machine.set_layer_disk(layer_disk).await?;
        limit_disks(machine, &self.guest).await?;
        // A guest that moves here is not a copy.
        if then != AfterLoad::Arrive
            && let Err(problem) = seed::send(machine)
        {
            tracing::warn!(vm = %self.name, %problem, "a guest gets its random numbers only with its identity");
        }
        let since = match then {
            AfterLoad::Pause => machine.claim().await.map(|()| Instant::now())?,
            AfterLoad::Run => machine.resume().await?,
            AfterLoad::Arrive => machine.arrive().await?,
        };

        self.publish(match then {
            AfterLoad::Pause => VmPhase::Paused { boot },
            AfterLoad::Run | AfterLoad::Arrive => VmPhase::Running { boot },
        });
        Ok(since)
    }
}
