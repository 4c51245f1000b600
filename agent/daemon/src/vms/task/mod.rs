//! The task that owns one VM's machine. Other tasks never access the machine: they send a [`VmCommand`], and read the
//! VM's condition from [`VmStatus`].

mod capture;
mod commands;
mod devices;
mod end;
mod halt;
mod paging;
mod start;

use std::{future::pending, sync::Arc, time::Duration};

use os::process::ProcessId;
use qemu::{
    console::{self, Wire},
    machine::{Engine, Launch, Machine, MachineError, capture::CaptureError, merge::MachineEvent},
    names::VmName,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, sleep_until},
};

use super::{
    command::{BootAttachments, CommandError, VmCommand},
    guest::{Contact, Guest},
    status::{Paging, Throttle, VmPhase, VmStatus},
};
use crate::{cluster::clock, helpers::fence::Fence, host::fitness::RunsOn};

/// How long a guest may take to shut down after the power button event.
const STOP_GRACE: Duration = Duration::from_secs(30);
/// Pause before a process that did not answer is asked again.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// State of the task.
pub struct VmTask {
    engine: Arc<Engine>,
    name: VmName,
    machine: Option<Machine>,
    /// Set while the VM boots.
    boot: Option<Boot>,
    /// Set after the power button event: the time at which the process is killed.
    stopping: Option<Instant>,
    /// Set if the process exists but did not answer: the time of the next attempt.
    silent: Option<Instant>,
    /// Set if the guest waits for disk space: the time of the next check.
    waits_for_disk: Option<Instant>,
    /// The condition of the VM, for other tasks.
    seen: Arc<watch::Sender<VmStatus>>,
    process: Arc<watch::Sender<Option<ProcessId>>>,
    console: Wire,
    guest: Guest,
    fence: Arc<Fence>,
}

/// Whether the task continues after a command.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// The VM still exists.
    Stay,
    /// Nothing is left of the VM, so the task ends.
    Leave,
}

impl VmTask {
    /// Creates the task of a VM without a process.
    pub fn new(
        engine: Arc<Engine>,
        name: VmName,
        seen: Arc<watch::Sender<VmStatus>>,
        process: Arc<watch::Sender<Option<ProcessId>>>,
        console: Wire,
        guest: Guest,
        fence: Arc<Fence>,
    ) -> Self {
        Self {
            engine,
            name,
            machine: None,
            boot: None,
            stopping: None,
            silent: None,
            waits_for_disk: None,
            seen,
            process,
            console,
            guest,
            fence,
        }
    }

    /// Runs the task until the VM is destroyed or all handles are dropped. The VM's process outlives the task.
    ///
    /// Large futures are boxed, so that a dormant VM takes little memory. The agent's size delays each start of a process.
    pub async fn run(&mut self, mut commands: mpsc::Receiver<VmCommand>) {
        loop {
            let (stopping, silent, waits_for_disk) =
                (self.stopping, self.silent, self.waits_for_disk);
            // Time in which the guest waits for disk space does not count as boot time.
            let boot = self.boot.as_ref().filter(|_| waits_for_disk.is_none());
            let boot_deadline = boot.map(|boot| boot.deadline);
            if let Some(machine) = &mut self.machine {
                machine.want_merge();
            }
            let next = tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => Box::pin(self.carry_out(command)).await,
                    None => return,
                },
                what = happened(self.machine.as_mut()) => {
                    match what {
                        MachineEvent::Ended(ending) => Box::pin(self.ended(ending)).await,
                        MachineEvent::Merge => Box::pin(self.merge()).await,
                        MachineEvent::CopyEarly => Box::pin(self.copy_early()).await,
                        MachineEvent::FreeSealed => Box::pin(self.free_sealed_pages()).await,
                        MachineEvent::StoodStill => Box::pin(self.stood_still()).await,
                    }
                    Next::Stay
                }
                () = ready(self.boot.as_mut()) => {
                    if self.boot.take().is_some_and(|boot| boot.ends_at_login()) {
                        self.guest.expect_agent(self.guest.answers());
                    }
                    Box::pin(self.detach_seed()).await;
                    self.publish_running();
                    Next::Stay
                }
                () = at(boot_deadline) => {
                    Box::pin(self.boot_timed_out()).await;
                    Next::Stay
                }
                () = at(stopping) => {
                    self.kill("its guest did not end within 30 s after its power button was pressed").await;
                    Next::Stay
                }
                () = at(waits_for_disk) => {
                    self.look_for_space();
                    Next::Stay
                }
                () = at(silent) => Box::pin(self.adopt()).await,
            };
            if next == Next::Leave {
                return;
            }
        }
    }

    /// Takes over a process, and publishes it.
    fn take_machine(&mut self, machine: Machine) {
        self.process.send_replace(Some(machine.process()));
        let runs_on = RunsOn {
            qemu: machine.qemu_version().to_owned(),
            machine: machine.record().hardware.machine.name().to_owned(),
        };
        let has_group_card = machine.has_group_card();
        let bypasses_proxy = machine.bypasses_proxy();
        self.seen.send_modify(|seen| {
            seen.runs_on = Some(runs_on);
            seen.paging.bytes_on_disk = machine.paged_out_bytes();
            seen.has_group_card = has_group_card;
            seen.bypasses_proxy = bypasses_proxy;
        });
        self.machine = Some(machine);
        self.stopping = None;
    }

    /// Forgets the process, without ending it.
    fn drop_machine(&mut self) {
        self.waits_for_disk = None;
        self.seen.send_modify(|seen| {
            seen.disk_full = false;
            seen.runs_on = None;
            seen.paging = Paging::default();
        });
        self.process.send_replace(None);
        self.machine = None;
    }

    async fn with_machine<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut Machine) -> Result<T, MachineError>,
    ) -> Result<T, CommandError> {
        match &mut self.machine {
            Some(machine) => Ok(work(machine).await?),
            None => Err(CommandError::NoProcess),
        }
    }

    /// If the error means that the process does not answer, disconnects and tries again later. Until then, the VM's
    /// condition is unknown.
    fn lost_touch(&mut self, error: &MachineError) {
        if matches!(
            error,
            MachineError::Qmp(
                qemu::qmp::QmpError::Connection { .. } | qemu::qmp::QmpError::TimedOut { .. }
            )
        ) {
            self.drop_machine();
            self.silent = Some(Instant::now() + ASK_AGAIN);
            self.publish(VmPhase::Unknown);
        }
    }

    fn publish_running(&self) {
        let boot = self
            .machine
            .as_ref()
            .map_or(0, |machine| machine.record().boot);
        self.publish(VmPhase::Running { boot });
    }

    fn publish(&self, phase: VmPhase) {
        let has_run = matches!(
            phase,
            VmPhase::Running { .. } | VmPhase::Paused { .. } | VmPhase::Booting { .. }
        );
        self.seen.send_modify(|seen| {
            if !matches!(phase, VmPhase::Booting { .. }) {
                seen.boots_again = None;
            }
            seen.phase = phase;
            seen.paging.throttle = Throttle::Off;
            seen.busy = false;
            seen.has_run |= has_run;
            if has_run {
                // The machine writes the same to the VM's record.
                seen.exits.running_since.get_or_insert_with(clock::of_host);
            }
        });
    }

    fn not_busy(&self) {
        self.seen.send_modify(|seen| seen.busy = false);
    }
}

fn no_process() -> CaptureError {
    CaptureError::Machine(MachineError::NotReady("it has no process"))
}

/// Sends an answer. Does nothing if the caller no longer waits.
fn answer<T>(done: oneshot::Sender<T>, result: T) {
    drop(done.send(result));
}

/// Waits for the next event of the machine.
async fn happened(machine: Option<&mut Machine>) -> MachineEvent {
    match machine {
        Some(machine) => Box::pin(machine.happened()).await,
        None => pending().await,
    }
}

/// Waits until the guest has booted.
async fn ready(boot: Option<&mut Boot>) {
    match boot {
        Some(boot) => boot.ready().await,
        None => pending().await,
    }
}

/// Waits for a time, or forever.
async fn at(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// A boot in progress.
#[derive(Debug)]
pub(super) struct Boot {
    pub(super) launch: Launch,
    equipment: BootAttachments,
    pub(super) timeout: Duration,
    pub(super) attempt: u32,
    pub(super) deadline: Instant,
    pub(super) ready: watch::Receiver<bool>,
    /// The contact with the guest's agent, if its answer ends the boot.
    pub(super) contact: Option<watch::Receiver<Contact>>,
    /// The contact with an agent that was just installed, if the boot also needs its answer.
    pub(super) new_agent: Option<watch::Receiver<Contact>>,
}

impl Boot {
    /// True if a login prompt ends the boot. `fpguest` would have answered before it.
    pub(super) fn ends_at_login(&self) -> bool {
        match &self.launch.ready_line {
            console::ReadyLine::Login => true,
            console::ReadyLine::Text(line) => self.contact.is_some() && line == console::LOGIN,
            console::ReadyLine::None => false,
        }
    }

    /// Waits until the guest has printed its ready line, or its agent answers.
    pub(super) async fn ready(&mut self) {
        let answers = async {
            match &mut self.contact {
                Some(contact) => contact
                    .wait_for(|contact| matches!(contact, Contact::Speaking(_) | Contact::Qemu(_)))
                    .await
                    .is_ok(),
                None => pending().await,
            }
        };
        let says = async {
            let says = self.ready.wait_for(|ready| *ready).await.is_ok();
            if says && self.launch.ready_line == console::ReadyLine::Login {
                sleep(AGENT_AFTER_LOGIN).await;
            }
            match &mut self.new_agent {
                Some(agent) if says => agent
                    .wait_for(|contact| matches!(contact, Contact::Speaking(_)))
                    .await
                    .is_ok(),
                _ => says,
            }
        };
        let is_ready = tokio::select! {
            says = says => says,
            answers = answers => answers,
        };
        if !is_ready {
            // The console is closed, so the process has ended, which is handled separately.
            pending().await
        }
    }
}

/// How long after a login prompt a new guest agent may answer. OpenRC starts it just before the prompt.
const AGENT_AFTER_LOGIN: Duration = Duration::from_secs(15);
