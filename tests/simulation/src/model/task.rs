//! The task of a simulated VM. It answers commands and publishes its VM's condition as `vms::task` does.

use std::{fs, io, sync::Arc};

use common::{cluster::clock, host::fitness::RunsOn};
use domain::NodeId;
use futures::future::{BoxFuture, OptionFuture};
use helpers::fence::Fence;
use os::process::ProcessId;
use qemu::{
    checksum::{CheckedStream, StreamRef},
    exits::{Cause, End},
    layout::VmDir,
    machine::{
        Launch, MachineError, NotReady,
        capture::{AfterCapture, CaptureError, Captured},
    },
    names::{DiskLayerName, StreamName, VmName},
    record::{Stage, VmRecord},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};
use vms::{
    command::{AfterLoad, BootAttachments, CommandError, ShutdownReason, VmCommand},
    hypervisor::{Hypervisor, TaskSetup},
    status::{VmPhase, VmStatus},
};

use super::{
    machine::{self, Machine, Site, VERSION, failed, take},
    processes::Processes,
};
use crate::runtime::trace;

/// Provides the VMs of one host.
#[derive(Debug)]
pub struct SimulatedHypervisor {
    pub host: NodeId,
    pub processes: Processes,
}

impl Hypervisor for SimulatedHypervisor {
    fn task(&self, setup: TaskSetup) -> BoxFuture<'static, ()> {
        let task = Task {
            site: Site {
                host: self.host,
                engine: setup.engine,
                processes: self.processes.clone(),
            },
            name: setup.name,
            machine: None,
            seen: setup.seen,
            process: setup.process,
            fence: setup.fence,
        };
        Box::pin(task.run(setup.commands, setup.adopted))
    }
}

struct Task {
    site: Site,
    name: VmName,
    machine: Option<Machine>,
    seen: Arc<watch::Sender<VmStatus>>,
    process: Arc<watch::Sender<Option<ProcessId>>>,
    fence: Arc<Fence>,
}

#[derive(PartialEq)]
enum Next {
    Stay,
    /// Nothing is left of the VM.
    Leave,
}

/// Does nothing if the caller no longer waits.
fn answer<T>(done: oneshot::Sender<T>, result: T) {
    drop(done.send(result));
}

impl Task {
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<VmCommand>,
        adopted: Option<oneshot::Sender<()>>,
    ) {
        let mut next = Next::Stay;
        if let Some(adopted) = adopted {
            next = self.adopt().await;
            answer(adopted, ());
        }

        while next == Next::Stay
            && let Some(command) = self.next_command(&mut commands).await
        {
            let is_action = command.is_action();
            next = Box::pin(self.carry_out(command)).await;
            if is_action {
                self.seen.send_modify(|seen| seen.busy = false);
            }
        }
    }

    /// Meanwhile notices the end of the process.
    async fn next_command(
        &mut self,
        commands: &mut mpsc::Receiver<VmCommand>,
    ) -> Option<VmCommand> {
        loop {
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(self.machine.as_ref().map(Machine::ended)) => {}
                command = commands.recv() => return command,
            }

            let machine = self.machine.as_ref()?;
            let boot = machine.record.boot;
            let cause = self.site.processes.cause_of_end(machine.process());
            self.end_process().await;
            self.record_end(boot, cause, "its process has ended");
        }
    }

    /// Returns once the guest may run.
    async fn admit(&mut self) -> Result<(), MachineError> {
        let process = self.machine()?.process();
        let admitted = self.fence.admit(&self.name, process).await;
        admitted.map_err(|error| failed(io::Error::other(error)))
    }

    async fn carry_out(&mut self, command: VmCommand) -> Next {
        match command {
            VmCommand::Boot {
                launch, equipment, ..
            } => self.boot(*launch, &equipment).await,
            VmCommand::Restore {
                launch,
                stream,
                paused,
                ..
            } => self.restore(*launch, stream, paused).await,
            VmCommand::CannotStart { boot, problem, .. } => {
                self.seen.send_modify(|seen| seen.exits.begin(boot));
                self.record_end(boot, Cause::StartFailed, &problem);
            }
            VmCommand::Pause => self.pause(),
            VmCommand::Resume => self.resume().await,

            VmCommand::Stop(ShutdownReason::Host) => {
                if let Some(boot) = self.machine.as_ref().map(|machine| machine.record.boot) {
                    self.end_process().await;
                    self.record_end(boot, Cause::Reboot, "it was shut down with its host");
                }
            }
            VmCommand::Stop(_) | VmCommand::Kill => self.kill("it was stopped").await,
            VmCommand::LoseFiles { problem } => self.kill(&problem).await,
            VmCommand::EndSuspended { done } => {
                self.kill("it is suspended").await;
                answer(done, ());
            }
            VmCommand::Destroy => return self.destroy().await,
            VmCommand::Replace { done } => {
                let next = self.destroy().await;
                answer(done, Ok(()));
                return next;
            }

            VmCommand::Expect { done } => {
                let expected = self.machine().and_then(|machine| {
                    let expected = machine.expected_capture()?;
                    Ok((expected, machine.process()))
                });
                let priorities = &self.site.engine.priorities;
                let raised = expected.map(|(expected, id)| (expected, priorities.first(id, None)));
                answer(done, raised.map_err(CaptureError::from));
            }
            VmCommand::Capture { request, done } => {
                let captured = self
                    .capture(&request.stream, &request.layer, request.after_capture)
                    .await;
                answer(done, captured.map_err(CaptureError::from));
            }
            VmCommand::FreezeDisk { layer, done, .. } => answer(done, self.freeze_disk(&layer)),

            VmCommand::Prestart { launch, done } => answer(done, self.prestart(&launch).await),
            VmCommand::Load { stream, done } => answer(done, self.load(&stream).await),
            VmCommand::Go {
                name,
                boot,
                then,
                done,
                ..
            } => answer(done, self.become_vm(name, boot, then).await),

            // The guest's disk has no size.
            VmCommand::GrowDisk { done, .. } => answer(done, Ok(())),
            // These only make a real machine faster.
            VmCommand::Prepare(_)
            | VmCommand::Unprepare(_)
            | VmCommand::SaveWorkingSet(_)
            | VmCommand::Prefault => {}
            other => trace::violate(format!("the model of a VM lacks {other:?}")),
        }
        Next::Stay
    }

    fn dir(&self) -> VmDir {
        self.site.engine.layout.vm(&self.name)
    }

    fn machine(&mut self) -> Result<&mut Machine, MachineError> {
        Ok(self.machine.as_mut().ok_or(NotReady::NoProcess)?)
    }

    fn set_machine(&mut self, machine: Machine) {
        self.process.send_replace(Some(machine.process()));
        let runs_on = RunsOn {
            qemu: VERSION.to_owned(),
            machine: machine.record.hardware.machine.name().to_owned(),
        };
        self.seen.send_modify(|seen| seen.runs_on = Some(runs_on));
        self.machine = Some(machine);
    }

    fn publish(&self, phase: VmPhase) {
        let has_run = !matches!(
            phase,
            VmPhase::Unknown | VmPhase::Absent | VmPhase::Ended { .. }
        );
        self.seen.send_modify(|seen| {
            seen.phase = phase;
            seen.busy = false;
            seen.has_run |= has_run;
            if has_run {
                seen.exits.running_since.get_or_insert_with(clock::of_host);
            }
        });
    }

    /// Publishes whether the guest runs or is paused.
    fn publish_guest(&self) {
        let Some(machine) = &self.machine else { return };
        let boot = machine.record.boot;
        self.publish(if machine.is_running() {
            VmPhase::Running { boot }
        } else {
            VmPhase::Paused { boot }
        });
    }

    async fn adopt(&mut self) -> Next {
        let record = match VmRecord::load(&self.dir()) {
            Ok(Some(record)) => record,
            Ok(None) => return self.destroy().await,
            Err(error) => {
                trace::violate(format!("the record of {} is damaged: {error}", self.name));
                return Next::Stay;
            }
        };
        self.seen.send_modify(|seen| {
            seen.has_run = record.has_run;
            seen.stays_paused = record.stays_paused;
            seen.exits = record.exits.clone();
        });

        take(0..=10).await;
        let machine = Machine::adopt(&self.site, &self.name, record.clone());
        match (record.stage, machine) {
            (Stage::Preparing, machine) => {
                if let Some(machine) = machine {
                    machine.kill();
                }
                self.publish(VmPhase::Absent);
                if !record.has_run {
                    return self.destroy().await;
                }
            }
            (Stage::Running, Some(machine)) => {
                self.set_machine(machine);
                self.publish_guest();
            }
            (Stage::Running, None) => {
                self.record_end(record.boot, Cause::HostLost, "its host was restarted");
            }
            (Stage::Ended, _) => {
                let boot = record.boot.max(record.exits.boot);
                let end = record.exits.last;
                let end = end.unwrap_or_else(|| end_now(Cause::Unseen, "it ended"));
                self.publish(VmPhase::Ended { boot, end });
            }
        }
        Next::Stay
    }

    /// Copies the VM's past into the record of its next process.
    fn note_start(&self, launch: &mut Launch) {
        self.seen.send_modify(|seen| {
            seen.exits.begin(launch.boot);
            launch.exits = seen.exits.clone();
        });
    }

    async fn boot(&mut self, mut launch: Launch, equipment: &BootAttachments) {
        let boot = launch.boot;
        self.end_prestarted().await;
        self.note_start(&mut launch);
        self.publish(VmPhase::Booting { boot });

        let booting = async {
            let fetched = equipment.storage.fetch_image_disk(equipment.image).await;
            fetched.map_err(|error| failed(io::Error::other(error)))?;
            self.set_machine(Machine::launch(&self.site, &launch).await?);

            self.admit().await?;
            let machine = self.machine()?;
            machine.boot()?;
            machine.claim(boot)?;
            machine.resume().await
        };
        let booted = booting.await;
        self.finish_start(boot, booted).await;
    }

    async fn restore(&mut self, mut launch: Launch, stream: StreamRef, paused: bool) {
        self.end_prestarted().await;
        self.note_start(&mut launch);

        let restoring = async {
            let checked = CheckedStream::check(&self.site.engine.bases, stream).await;
            self.set_machine(Machine::launch(&self.site, &launch).await?);
            let stream = checked.map_err(|error| failed(io::Error::other(error)))?;

            self.machine()?.load(&stream).await?;
            if !paused {
                self.admit().await?;
            }

            let machine = self.machine()?;
            machine.claim(launch.boot)?;
            if paused {
                return Ok(());
            }
            machine.resume().await
        };
        let restored = restoring.await;
        self.finish_start(launch.boot, restored).await;
    }

    async fn finish_start(&mut self, boot: u64, started: Result<(), MachineError>) {
        match started {
            Ok(()) => self.publish_guest(),
            Err(error) => {
                self.end_process().await;
                self.record_end(boot, Cause::StartFailed, &error.to_string());
            }
        }
    }

    async fn end_prestarted(&mut self) {
        if let Some(machine) = &self.machine
            && machine.record.stage != Stage::Running
        {
            self.end_process().await;
        }
    }

    async fn prestart(&mut self, launch: &Launch) -> Result<(), CommandError> {
        self.end_prestarted().await;
        if self.machine.is_some() {
            return Err(CommandError::Runs);
        }

        self.set_machine(Machine::launch(&self.site, launch).await?);
        Ok(())
    }

    async fn load(&mut self, stream: &CheckedStream) -> Result<(), CommandError> {
        Ok(self.machine()?.load(stream).await?)
    }

    async fn become_vm(
        &mut self,
        name: VmName,
        boot: u64,
        then: AfterLoad,
    ) -> Result<Instant, CommandError> {
        if name != self.name {
            self.machine()?.rename(&name)?;
            self.name = name;
        }
        if then != AfterLoad::Pause {
            self.admit().await?;
        }
        take(0..=4).await;

        let machine = self.machine()?;
        machine.claim(boot)?;
        if then != AfterLoad::Pause {
            machine.resume().await?;
        }

        self.publish_guest();
        Ok(Instant::now())
    }

    fn pause(&self) {
        if let Some(machine) = &self.machine {
            machine.pause();
            self.publish_guest();
        }
    }

    async fn resume(&mut self) {
        // After a failure, the next plan repeats the command.
        if self.admit().await.is_ok()
            && let Some(machine) = &mut self.machine
            && machine.resume().await.is_ok()
        {
            self.seen.send_modify(|seen| seen.stays_paused = false);
            self.publish_guest();
        }
    }

    async fn capture(
        &mut self,
        stream: &StreamName,
        layer: &DiskLayerName,
        after: AfterCapture,
    ) -> Result<Captured, MachineError> {
        let stays_paused = after == AfterCapture::StayPaused;
        if stays_paused && self.machine.is_some() {
            self.seen.send_modify(|seen| seen.stays_paused = true);
        }

        let captured = self.machine()?.capture(stream, layer, after).await?;
        if stays_paused {
            self.publish_guest();
        }
        Ok(captured)
    }

    fn freeze_disk(
        &self,
        next: &DiskLayerName,
    ) -> Result<Option<Vec<DiskLayerName>>, CommandError> {
        if self.machine.is_some() {
            return Err(CommandError::HasProcess);
        }
        let record = VmRecord::load(&self.dir()).map_err(MachineError::from)?;
        let Some(mut record) = record.filter(|record| record.has_run) else {
            return Ok(None);
        };

        let frozen = record.layers.clone();
        machine::add_layer(&self.site.engine, &self.dir(), &mut record, next)?;
        Ok(Some(frozen))
    }

    async fn end_process(&mut self) {
        if let Some(machine) = self.machine.take() {
            machine.kill();
            take(0..=10).await;
        }
        self.seen.send_modify(|seen| seen.runs_on = None);
        self.process.send_replace(None);
    }

    async fn kill(&mut self, reason: &str) {
        let has_ended = matches!(self.seen.borrow().phase, VmPhase::Ended { .. });
        let boot = match &self.machine {
            Some(machine) => machine.record.boot,
            None if has_ended => return,
            None => 0,
        };

        self.end_process().await;
        self.record_end(boot, Cause::Stopped, reason);
    }

    fn record_end(&self, boot: u64, cause: Cause, detail: &str) {
        let end = end_now(cause, detail);
        let mut exits = self.seen.borrow().exits.clone();
        exits.end(boot, end.clone());

        if let Ok(Some(mut record)) = VmRecord::load(&self.dir()) {
            record.process = None;
            record.stage = Stage::Ended;
            record.exits = exits.clone();
            // The real task also continues on a full disk.
            let _unsaved = record.save(&self.dir());
        }

        self.seen.send_modify(|seen| seen.exits = exits);
        self.publish(VmPhase::Ended { boot, end });
    }

    async fn destroy(&mut self) -> Next {
        let record = self.machine.as_ref().map(|machine| &machine.record);
        let unused_layer = record
            .filter(|record| !record.has_run)
            .and_then(|record| record.layers.first().cloned());
        self.end_process().await;

        // Either may not exist.
        if let Some(layer) = unused_layer {
            let _absent = fs::remove_file(self.site.engine.layout.layer(&layer));
        }
        let _absent = fs::remove_dir_all(self.dir().path());
        Next::Leave
    }
}

fn end_now(cause: Cause, detail: &str) -> End {
    End {
        cause,
        detail: detail.to_owned(),
        at: clock::of_host(),
        exit_code: None,
        is_cut_short: false,
        obstacle: None,
    }
}
