//! Handles through which other tasks observe and command a VM.

use std::sync::Arc;

use domain::{State, VmId};
use helpers::fence::FencedVm;
use os::process::ProcessId;
use qemu::screen::InputEvent;
use qemu::{
    console::{ConsoleWriter, Wire},
    exits::End,
    names::VmName,
    network_link::NetworkLink,
    port::Line,
};
use tokio::sync::{Mutex, broadcast, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::{
    command::VmCommand,
    guest::Guest,
    size_status::SizeStatus,
    status::{VmPhase, VmStatus},
};

/// A handle to a VM of this node, for use by other tasks.
#[derive(Debug, Clone)]
pub struct VmHandle {
    /// The id under which the VM is registered. It changes when a ready fork becomes a VM.
    pub(super) id: Arc<parking_lot::Mutex<VmId>>,
    pub(super) commands: mpsc::Sender<VmCommand>,
    pub(super) seen: Arc<watch::Sender<VmStatus>>,
    pub(super) process: Arc<watch::Sender<Option<ProcessId>>>,
    pub(super) console: Wire,
    pub(super) network_link: NetworkLink,
    pub(super) guest: Guest,
    pub(super) user: Option<(u32, u32)>,
    pub(super) attached: Arc<Attached>,
}

/// The shared state of the tasks that apply a VM's layers, devices, size and input.
#[derive(Debug, Default)]
pub(super) struct Attached {
    /// Locked by the one task that does this in the background.
    pub reconciling: Arc<Mutex<()>>,
    /// The process whose guest knows that its devices are plugged in. Locked while they are attached or detached.
    pub notified: Mutex<Option<ProcessId>>,
    /// Why the devices could not be attached.
    pub warning: watch::Sender<Option<String>>,
    pub size: SizeStatus,
    /// Locked by the call that sends input.
    pub typing: Mutex<()>,
    /// The events that would release the keys and buttons that calls have pressed, each with the time of its press.
    pub releases: parking_lot::Mutex<Vec<(InputEvent, Instant)>>,
    /// When the guest may again mark a whole burst of steps.
    pub marks_refilled_at: Mutex<Option<Instant>>,
}

/// The VM's task has ended, because the VM is being deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the VM is being deleted")]
pub struct Gone;

impl VmHandle {
    /// The observed condition of the VM.
    pub fn seen(&self) -> VmStatus {
        self.seen.borrow().clone()
    }

    /// Process id of the VM's QEMU, or 0 without a process.
    pub fn pid(&self) -> u32 {
        self.process().map_or(0, |process| process.pid)
    }

    /// Returns when the VM has no process.
    pub async fn without_process(&self) {
        let mut process = self.process.subscribe();
        let _sender_is_here = process.wait_for(Option::is_none).await.is_ok();
    }

    /// The VM's QEMU process; `None` without a process.
    pub fn process(&self) -> Option<ProcessId> {
        *self.process.borrow()
    }

    /// What the fencing needs to know.
    pub fn fenced_vm(&self) -> FencedVm {
        let seen = self.seen();
        let process = self.process();
        let has_ended = matches!(seen.phase, VmPhase::Absent | VmPhase::Ended { .. });
        FencedVm {
            process,
            runs: matches!(
                seen.phase,
                VmPhase::Booting { .. } | VmPhase::Running { .. } | VmPhase::Paused { .. }
            ),
            is_over: has_ended && !seen.busy && process.is_none(),
        }
    }

    /// Parameters that are the same in each start of the VM.
    pub fn place(&self) -> VmWiring {
        VmWiring {
            user: self.user,
            console: self.console.clone(),
            port: self.guest.line(),
            network_link: self.network_link.clone(),
        }
    }

    /// Leads to the network card of the VM's process.
    pub fn network_link(&self) -> &NetworkLink {
        &self.network_link
    }

    /// Group id of the VM's lineage.
    pub fn lineage(&self) -> Option<u32> {
        self.user.map(|(_, gid)| gid)
    }

    /// Why the VM's devices could not be attached.
    pub fn device_warning(&self) -> Option<String> {
        self.attached.warning.borrow().clone()
    }

    /// The guest's agent.
    pub fn guest(&self) -> &Guest {
        &self.guest
    }

    /// Gives the guest the rates that `state` has for `vm`. Call this before the command that starts the guest.
    pub fn set_rates(&self, state: &State, vm: VmId) {
        if let Some(vm) = state.vms.get(&vm) {
            self.guest.limits().set(state.rates_of(vm));
        }
    }

    /// Receives the VM's console output from now on.
    pub fn follow_console(&self) -> broadcast::Receiver<Vec<u8>> {
        self.console.follow()
    }

    /// Takes the exclusive right to write to the VM's console. `None` while another client has it.
    pub fn take_writer(&self) -> Option<ConsoleWriter> {
        self.console.take_writer()
    }

    /// Sends a command without waiting for its result. The VM counts as busy until the command is done. `false` if the
    /// queue is full or the task has ended; the next plan then repeats the action.
    pub fn act(&self, command: VmCommand) -> bool {
        self.seen.send_modify(|seen| seen.busy = true);
        let sent = self.commands.try_send(command).is_ok();
        if !sent {
            self.seen.send_modify(|seen| seen.busy = false);
        }
        sent
    }

    /// Sends a command if no other one is waiting. For commands that the caller repeats until they have an effect.
    pub fn offer(&self, command: VmCommand) {
        if self.commands.capacity() == self.commands.max_capacity() {
            let _gone = self.commands.try_send(command);
        }
    }

    /// Sends a command, and waits for its answer.
    pub async fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> VmCommand,
    ) -> Result<T, Gone> {
        let (done, answer) = oneshot::channel();
        self.commands.send(command(done)).await.map_err(|_| Gone)?;
        answer.await.map_err(|_| Gone)
    }

    /// Kills the VM's process, and deletes its files. Waits only until the command is queued.
    pub async fn destroy(&self) {
        // Otherwise the reconciler would report a failed fork as running, until its process has ended.
        self.seen.send_modify(|seen| seen.busy = true);

        // If the task has ended, there is nothing left to destroy.
        let _gone = self.tell(VmCommand::Destroy).await;
    }

    /// True if the guest has been started in this process, and now runs or is paused.
    pub fn has_started(&self) -> bool {
        matches!(
            self.seen().phase,
            VmPhase::Running { .. } | VmPhase::Paused { .. }
        )
    }

    /// Waits until a boot is over. Returns how the process ended, or `None` if the guest is up.
    pub async fn wait_for_boot(&self) -> Result<Option<End>, Gone> {
        let mut seen = self.seen.subscribe();
        let over = seen.wait_for(|seen| {
            !seen.busy && matches!(seen.phase, VmPhase::Running { .. } | VmPhase::Ended { .. })
        });
        let status = tokio::select! {
            status = over => status.map_err(|_| Gone)?,
            () = self.gone() => return Err(Gone),
        };

        match &status.phase {
            VmPhase::Ended { end, .. } => Ok(Some(end.clone())),
            _ => Ok(None),
        }
    }

    /// Waits until the process has ended, and returns how.
    pub async fn wait_for_end(&self) -> Result<End, Gone> {
        let mut seen = self.seen.subscribe();
        loop {
            if let VmPhase::Ended { end, .. } = &seen.borrow_and_update().phase {
                return Ok(end.clone());
            }
            tokio::select! {
                changed = seen.changed() => changed.map_err(|_| Gone)?,
                () = self.gone() => return Err(Gone),
            }
        }
    }

    /// Waits until the VM's task has ended.
    pub async fn gone(&self) {
        self.commands.closed().await;
    }

    /// True if the VM's task has ended.
    pub fn is_gone(&self) -> bool {
        self.commands.is_closed()
    }

    /// Sends a command, and waits only until the queue has room for it.
    pub async fn tell(&self, command: VmCommand) -> Result<(), Gone> {
        self.commands.send(command).await.map_err(|_| Gone)
    }
}

/// Parameters that are the same in each start of a VM.
#[derive(Debug, Clone)]
pub struct VmWiring {
    /// User and group id of the process. The group is that of the lineage.
    pub user: Option<(u32, u32)>,
    /// Connects the console to its readers and writers.
    pub console: Wire,
    /// Receives the connections to the guest's agent.
    pub port: Line,
    /// Leads to the network card.
    pub network_link: NetworkLink,
}

/// Name of a VM's folder.
pub fn vm_name(vm: VmId) -> VmName {
    VmName(vm.to_string())
}
