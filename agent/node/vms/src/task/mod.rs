//! The task that owns one VM's machine. Other tasks never access the machine: they send a [`VmCommand`], and read the
//! VM's condition from [`VmStatus`].
//!
//! One owner is what makes a VM safe to use from many places. A capture, a merge of disk layers, a resize and a kill all
//! talk to one QEMU through one QMP socket, and none may see another half done. So the task does one thing at a time, and
//! the others wait in its queue. It has no policy: the reconciler and the operations decide, and the task acts.
//!
//! ```text
//!            Boot                 ready line            Pause
//! Absent ---------> Booting ----------------> Running <------> Paused
//!    |                  |                       ^  |    Resume     |
//!    |  Restore, or a load and then Go          |  |               |
//!    +------------------|-----------------------+  |               |
//!                       v                          v               v
//!                     Ended <---- the process exits, or is killed -+
//!                       |
//!                       +--> Boot or Restore starts a new process. Destroy and Replace end the task.
//!
//! A process that does not answer --> Unknown --> (every 2 s) the state that QEMU reports
//! ```
//!
//! These are the [`VmPhase`]s. A process that waits for a snapshot, or has loaded one, is still `Absent`: it belongs to no
//! VM until [it is claimed](qemu::machine::Machine::claim), and any agent may kill it. `Unknown` is not a failure. The
//! process may only be waiting for a page from another host, so it ends only with a user's deletion, reset or forced stop,
//! with the loss of its files, or when the VM has left this node. A VM whose record cannot be read is `Unknown`, too, and is
//! left alone for good.
//!
//! The process outlives the agent, so the task keeps nothing that matters only in memory. `adopt` rebuilds it from the
//! VM's record. That is why an end is written to the record before it is published: the next agent could not tell a
//! poweroff from a crash.
//!
//! A plan is made from a status that may be older than the queue. [`crate::VmHandle::act`] therefore sets `busy` before it
//! sends a command, and the task clears it when it publishes a phase or has finished the action.
//! The planner leaves a busy VM alone, and so never starts
//! it twice.
//!
//! | file | part of the task |
//! |---|---|
//! | `commands` | Takes each command to its method |
//! | `start`, `boot` | Gets a process, and watches its boot |
//! | `stop`, `shutdown` | Lets the guest save its work and power off |
//! | `end`, `halt`, `adopt` | Loses a process, finds its guest stopped, or takes it over from an earlier agent |
//! | the others | Work on a process that runs: captures, devices, paging, rates, the screen and the size |

mod adopt;
mod boot;
mod capture;
mod commands;
mod devices;
mod end;
mod halt;
mod paging;
mod rates;
mod screen;
mod shutdown;
mod size;
mod start;
mod stop;

use std::{future::pending, sync::Arc, time::Duration};

use common::{cluster::clock, host::fitness::RunsOn};
use futures::future::BoxFuture;
use helpers::fence::Fence;
use os::process::ProcessId;
use qemu::{
    console::Wire,
    machine::{Engine, Machine, MachineError, MachineEvent},
    names::VmName,
    network_link::NetworkLink,
    record::VmRecord,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep_until},
};

use self::{boot::Boot, shutdown::Shutdown};
use super::{
    command::{CommandError, VmCommand},
    guest::Guest,
    hypervisor::{Hypervisor, TaskSetup},
    status::{Paging, Throttle, VmPhase, VmStatus},
};

/// Pause before a process that did not answer is asked again.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// Runs VMs in QEMU processes.
#[derive(Debug)]
pub struct QemuHypervisor;

impl Hypervisor for QemuHypervisor {
    fn task(&self, setup: TaskSetup) -> BoxFuture<'static, ()> {
        let task = VmTask {
            engine: setup.engine,
            name: setup.name,
            machine: None,
            boot: None,
            shutdown: None,
            unresponsive: None,
            check_disk_at: None,
            seen: setup.seen,
            process: setup.process,
            console: setup.console,
            network_link: setup.network_link,
            guest: setup.guest,
            fence: setup.fence,
        };
        Box::pin(task.run(setup.commands, setup.adopted))
    }
}

/// State of the task.
struct VmTask {
    engine: Arc<Engine>,
    name: VmName,
    machine: Option<Machine>,
    /// Set while the VM boots.
    boot: Option<Boot>,
    /// Set while the guest shuts down.
    shutdown: Option<Box<Shutdown>>,
    unresponsive: Option<Box<Unresponsive>>,
    /// Set if the guest waits for disk space: the time of the next check.
    check_disk_at: Option<Instant>,
    /// The condition of the VM, for other tasks.
    seen: Arc<watch::Sender<VmStatus>>,
    process: Arc<watch::Sender<Option<ProcessId>>>,
    console: Wire,
    network_link: NetworkLink,
    guest: Guest,
    fence: Arc<Fence>,
}

/// A process that exists but did not answer.
struct Unresponsive {
    /// Identifies the process, so that it can still be killed.
    record: VmRecord,
    reconnect_at: Instant,
}

/// Whether the task continues after a command.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// The VM still exists.
    Stay,
    /// Nothing is left of the VM, so the task ends.
    Leave,
}

impl VmTask {
    /// Large futures are boxed, so that a dormant VM takes little memory. The agent's size delays each start of a
    /// process.
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<VmCommand>,
        adopted: Option<oneshot::Sender<()>>,
    ) {
        if let Some(adopted) = adopted {
            let next = Box::pin(self.adopt()).await;
            answer(adopted, ());
            if next == Next::Leave {
                return;
            }
        }

        let mut disk_rates = self.guest.limits().disk();
        loop {
            self.assert_invariants();
            Box::pin(self.update_disk_rates()).await;
            if let Some(machine) = &mut self.machine {
                machine.request_merge();
            }

            // Time in which the guest waits for disk space does not count as boot time.
            let boot_deadline = match &self.boot {
                Some(boot) if self.check_disk_at.is_none() => Some(boot.timer.earliest_expiry()),
                _ => None,
            };
            let next_press = self.shutdown.as_ref().map(|shutdown| shutdown.next_press);
            let reconnect_at = self.unresponsive.as_ref().map(|lost| lost.reconnect_at);

            let mut next = Next::Stay;
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => next = Box::pin(self.carry_out(command)).await,
                    None => return,
                },
                event = next_event(self.machine.as_mut()) => Box::pin(self.handle_event(event)).await,
                () = booted(self.boot.as_mut()) => Box::pin(self.finish_boot()).await,
                () = at(boot_deadline) => Box::pin(self.check_boot_timeout()).await,
                () = at(next_press) => Box::pin(self.continue_shutdown()).await,
                Ok(()) = disk_rates.changed() => {}
                () = at(self.check_disk_at) => self.check_disk_space(),
                () = at(reconnect_at) => next = Box::pin(self.adopt()).await,
            }
            if next == Next::Leave {
                return;
            }
        }
    }

    /// Checks the invariants that hold between any two commands or events.
    fn assert_invariants(&self) {
        debug_assert_eq!(
            *self.process.borrow(),
            self.machine.as_ref().map(Machine::process),
            "other tasks see the process of the machine, and no other"
        );
        debug_assert!(
            self.machine.is_some() || self.check_disk_at.is_none(),
            "only a process waits for disk space"
        );
    }

    async fn handle_event(&mut self, event: MachineEvent) {
        match event {
            MachineEvent::Ended(ending) => self.handle_end(ending).await,
            MachineEvent::Merge => self.merge().await,
            MachineEvent::CopyEarly => self.copy_early().await,
            MachineEvent::FreeSealed => self.free_sealed_pages().await,
            MachineEvent::ShareLayer => self.share_layer().await,
            MachineEvent::GuestStopped => self.handle_guest_stop().await,
        }
    }

    /// Takes over a process, and publishes it.
    fn set_machine(&mut self, machine: Machine) {
        self.process.send_replace(Some(machine.process()));
        let runs_on = RunsOn {
            qemu: machine.qemu_version().to_owned(),
            machine: machine.record().hardware.machine.name().to_owned(),
        };
        let has_group_card = machine.has_group_card();
        self.seen.send_modify(|seen| {
            seen.runs_on = Some(runs_on);
            seen.paging.bytes_on_disk = machine.paged_out_bytes();
            seen.has_group_card = has_group_card;
        });
        self.machine = Some(machine);
        self.shutdown = None;
    }

    /// Forgets the process, without ending it.
    fn drop_machine(&mut self) {
        self.check_disk_at = None;
        self.seen.send_modify(|seen| {
            seen.disk_full = false;
            seen.runs_on = None;
            seen.paging = Paging::default();
        });
        self.process.send_replace(None);
        self.machine = None;
    }

    fn machine(&mut self) -> Result<&mut Machine, CommandError> {
        self.machine.as_mut().ok_or(CommandError::NoProcess)
    }

    /// If the error means that the process does not answer, disconnects and tries again later. Until then, the VM's
    /// condition is unknown.
    fn disconnect_if_silent(&mut self, error: &MachineError) {
        if error.is_unresponsive()
            && let Some(machine) = &self.machine
        {
            let record = machine.record().clone();
            self.drop_machine();
            self.reconnect_later(record);
        }
    }

    fn reconnect_later(&mut self, record: VmRecord) {
        let reconnect_at = Instant::now() + ASK_AGAIN;
        self.unresponsive = Some(Box::new(Unresponsive {
            record,
            reconnect_at,
        }));
        self.publish(VmPhase::Unknown);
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

    fn clear_busy(&self) {
        self.seen.send_modify(|seen| seen.busy = false);
    }
}

/// Sends an answer. Does nothing if the caller no longer waits.
fn answer<T>(done: oneshot::Sender<T>, result: T) {
    drop(done.send(result));
}

/// Waits for the next event of the machine.
async fn next_event(machine: Option<&mut Machine>) -> MachineEvent {
    match machine {
        Some(machine) => Box::pin(machine.next_event()).await,
        None => pending().await,
    }
}

/// Waits until the guest has booted.
async fn booted(boot: Option<&mut Boot>) {
    match boot {
        Some(boot) => boot.wait().await,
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
