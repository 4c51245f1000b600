//! The VMs of this node: a task for each VM, and what all VMs share (user ids, folders, the engine).

pub mod activity;
pub mod attach;
pub mod command;
pub mod egress;
mod ending;
pub mod errors;
mod first_boot;
pub mod guest;
mod handle;
pub mod hypervisor;
pub mod launch;
pub mod launcher;
pub mod lent_secrets;
pub mod network;
pub mod pace;
pub mod pager;
pub mod pool;
mod registry;
pub mod report;
pub mod screen;
pub mod secrets;
pub mod size_status;
pub mod starter;
pub mod starters;
pub mod status;
pub mod steps;
pub mod task;
mod users;
mod volume_port;
pub mod volumes;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use ::guest::channel::message::{GetSecrets, request::What};
use common::tasks::TaskTracker;
use domain::{GuestAgent, State, Vm, VmId, VmSource};
use helpers::fence::Fence;
use parking_lot::{Mutex, MutexGuard};
use qemu::{
    console::Wire, exits::ExitHistory, machine::Engine, network_link::NetworkLink, record::VmRecord,
};
use storage::lineages::NoUser;
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc, oneshot, watch},
    time::timeout,
};
use trust::authority::Authority;

use self::{
    guest::{Contact, Guest, GuestRequest, Introduction, PendingIdentities, identity},
    hypervisor::{Hypervisor, TaskSetup},
    lent_secrets::Secrets,
    registry::Registry,
    status::{Throttle, VmPhase, VmStatus},
};
use crate::volumes::Volumes;

pub use self::handle::{Gone, VmHandle, vm_name};

/// Capacity of a VM's command queue. The reconciler sends one command at a time; an operation adds a few.
const COMMANDS: usize = 8;
/// How long to wait for the processes of VMs from an earlier agent.
const ADOPTED_WITHIN: Duration = Duration::from_secs(2);

/// All VMs of this node.
#[derive(Debug)]
pub struct Vms {
    engine: Arc<Engine>,
    hypervisor: Arc<dyn Hypervisor>,
    handles: Mutex<Registry>,
    /// The user id before the first one for QEMU processes; `None` if the agent does not change users.
    first_user: Option<u32>,
    /// Reserved group ids of lineages whose files are being fetched.
    reserved: Arc<Mutex<BTreeMap<VmId, Arc<u32>>>>,
    tasks: TaskTracker,
    /// The runtime for the tasks of VMs, independent of the caller's runtime.
    threads: Handle,
    /// Notified when a VM's condition changes.
    changed: Arc<Notify>,
    fence: Arc<Fence>,
    volumes: Arc<Volumes>,
    /// Receives the requests from guests.
    asked: mpsc::Sender<GuestRequest>,
    pending_identities: PendingIdentities,
    /// In memory only.
    pub lent_secrets: Secrets,
    pub pace: pace::Pace,
}

impl Vms {
    /// Creates the collection. QEMU processes and lineages get user and group ids after `first_user`. Requests from
    /// guests go to `asked`. Must be called on the runtime for work on VMs.
    pub fn new(
        engine: Arc<Engine>,
        hypervisor: Arc<dyn Hypervisor>,
        first_user: Option<u32>,
        changed: Arc<Notify>,
        asked: mpsc::Sender<GuestRequest>,
        fence: Arc<Fence>,
        volumes: Arc<Volumes>,
    ) -> Self {
        Self {
            engine,
            hypervisor,
            handles: Mutex::default(),
            first_user,
            reserved: Arc::default(),
            tasks: TaskTracker::new(),
            threads: Handle::current(),
            changed,
            fence,
            volumes,
            asked,
            pending_identities: PendingIdentities::default(),
            lent_secrets: Secrets::default(),
            pace: Default::default(),
        }
    }

    /// The runtime for work on VMs, which sometimes blocks.
    pub fn threads(&self) -> &Handle {
        &self.threads
    }

    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// The fencing for VMs with high availability.
    pub fn fence(&self) -> &Arc<Fence> {
        &self.fence
    }

    /// Counts guests that have not applied their new identity yet.
    pub fn pending_identities(&self) -> &PendingIdentities {
        &self.pending_identities
    }

    fn handles(&self) -> MutexGuard<'_, Registry> {
        self.handles.lock()
    }

    /// Returns a VM's handle, if the VM has files or a process on this node.
    pub fn get(&self, vm: VmId) -> Option<VmHandle> {
        self.handles().get(&vm).cloned()
    }

    /// The observed condition of all VMs.
    pub fn observe(&self) -> BTreeMap<VmId, VmStatus> {
        self.handles()
            .all()
            .iter()
            .map(|(id, handle)| (*id, handle.seen()))
            .collect()
    }

    /// The handles of all VMs.
    pub fn all(&self) -> Vec<(VmId, VmHandle)> {
        self.handles()
            .all()
            .iter()
            .map(|(id, handle)| (*id, handle.clone()))
            .collect()
    }

    /// The handles of the VMs that have a process, and of a few that have just changed.
    pub fn active(&self) -> Vec<(VmId, VmHandle)> {
        self.handles()
            .active()
            .map(|(id, handle)| (id, handle.clone()))
            .collect()
    }

    /// The VMs that have a process, or have changed since the last call. Only for the reconciler.
    pub fn take_active(&self) -> BTreeSet<VmId> {
        self.handles().take_active()
    }

    /// The process id of a VM's QEMU process, or 0 if the VM does not run here.
    pub fn pid_of(&self, vm: VmId) -> u32 {
        self.get(vm).map_or(0, |handle| handle.pid())
    }

    /// The accelerator of a VM's process, from its record on disk. `None` without a process.
    pub fn accelerator_of(&self, vm: VmId) -> Option<qemu::hardware::Accelerator> {
        if self.pid_of(vm) == 0 {
            return None;
        }
        let record = VmRecord::load(&self.engine().layout.vm(&vm_name(vm)));
        Some(record.ok()??.hardware.accelerator)
    }

    /// The phase of a VM that has files or a process on this node.
    pub fn phase_of(&self, vm: VmId) -> Option<VmPhase> {
        self.get(vm).map(|handle| handle.seen().phase)
    }

    /// Kills a VM's process and deletes its files, if it has any on this node.
    pub async fn destroy(&self, vm: VmId) {
        if let Some(handle) = self.get(vm) {
            handle.destroy().await;
        }
    }

    /// The number of guests that are held because memory is short.
    pub fn count_throttled(&self) -> usize {
        self.handles()
            .active()
            .filter(|(_, handle)| handle.seen.borrow().paging.throttle != Throttle::Off)
            .count()
    }

    /// The process ids of all QEMU processes.
    pub fn pids(&self) -> Vec<u32> {
        let all = self.active().into_iter();
        all.map(|(_, handle)| handle.pid())
            .filter(|pid| *pid != 0)
            .collect()
    }

    /// Returns a VM's handle, and creates the VM's task if there is none. A new VM belongs to the lineage with the
    /// given group id, or to a new lineage.
    pub fn get_or_create(
        self: &Arc<Self>,
        vm: VmId,
        lineage: Option<u32>,
    ) -> Result<VmHandle, NoUser> {
        let mut handles = self.handles();
        // A VM whose task has ended will soon be removed from the map.
        if let Some(handle) = handles.get(&vm).filter(|handle| !handle.is_gone()) {
            return Ok(handle.clone());
        }
        let user = self.free_user(&handles, lineage)?;
        Ok(self.start(&mut handles, vm, user, None))
    }

    /// Re-registers a VM under `to`, when a ready fork gets its VM's id. Returns `false` if `to` exists or `from`
    /// does not. The VM's task gets its new name with [`Command::Go`](command::VmCommand::Go).
    pub fn rename(&self, from: VmId, to: VmId) -> bool {
        let mut handles = self.handles();
        if handles.get(&to).is_some() {
            return false;
        }
        let Some(handle) = handles.remove(&from) else {
            return false;
        };
        handles.insert(to, handle);
        true
    }

    /// Re-registers a VM under `to`, and replaces the VM that was registered there. See
    /// [`Command::Replace`](command::VmCommand::Replace).
    pub fn replace(&self, from: VmId, to: VmId) {
        let mut handles = self.handles();
        if let Some(handle) = handles.remove(&from) {
            handles.insert(to, handle);
        }
    }

    /// Asks a guest for its secrets, and keeps them for its next identity. If that fails, the next guest reports their loss.
    pub async fn borrow_secrets(&self, vm: VmId) {
        if let Some(handle) = self.get(vm)
            && let Ok(stream) = handle.guest().open(What::Secrets(GetSecrets {}))
            && let Some(secrets) = lent_secrets::read_answer(stream).await
        {
            self.lent_secrets.put(vm, secrets);
        }
    }

    /// Describes the file to which a VM's disk writes go. `None` without a record or a disk.
    pub fn writable_layer(&self, vm: VmId) -> Option<std::fs::Metadata> {
        let layout = &self.engine.layout;
        let record = VmRecord::load(&layout.vm(&vm_name(vm))).ok()??;
        layout.layer(record.layers.first()?).metadata().ok()
    }

    /// Sends a VM's guest its identity for this boot, if the VM runs here.
    pub fn introduce(&self, state: &State, authority: &Authority, vm: &Vm, boot: u64) {
        let Some(handle) = self.get(vm.id) else {
            return;
        };
        let secrets = if vm.has_handed_secrets() {
            self.lent_secrets.get(vm.id)
        } else {
            secrets::decrypt(state, authority, vm).map(Arc::new)
        };
        let image = state.images.get(&vm.spec.image);
        let agent = image.map(|image| image.guest_agent);

        // A guest with our kernel may have been captured just before its agent started.
        let lacked_agent = match vm.source {
            VmSource::Snapshot(id) if state.boots_from_disk(&vm.spec) => {
                let content = state
                    .snapshots
                    .get(&id)
                    .and_then(|snapshot| snapshot.content.as_ref());
                content.is_some_and(|content| !content.agent)
            }
            _ => false,
        };

        let guest = handle.guest();
        guest.expect_agent(agent != Some(GuestAgent::None) && !lacked_agent);
        guest.introduce(Introduction {
            identity: identity::identity(
                state,
                vm,
                boot,
                secrets.as_deref(),
                &self.engine.search.read(),
            ),
            secrets: secrets.filter(|_| !vm.has_handed_secrets()),
            is_qemu: agent == Some(GuestAgent::Qemu),
            // Only nodes of 0.8.0 make such forks.
            is_withheld: state.resizes_template(vm),
            first_boot: identity::first_boot(vm),
            volumes: identity::VolumeRoutes::of(state, vm, boot),
        });
    }

    /// Takes over the VMs of an earlier agent and their processes. Returns once all have answered, or after a time
    /// limit: a process may wait for memory from another node, and that download continues only after this returns. The
    /// VM's task then keeps trying.
    pub async fn adopt(self: &Arc<Self>) -> io::Result<()> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(self.engine.layout.vms())? {
            let name = entry?.file_name();
            let Some(vm) = name.to_str().and_then(|name| name.parse::<VmId>().ok()) else {
                tracing::warn!(
                    ?name,
                    "ignoring a directory among the VMs whose name is not a VM id"
                );
                continue;
            };
            let record = VmRecord::load(&self.engine.layout.vm(&vm_name(vm)));
            found.push((vm, record.ok().flatten().and_then(|record| record.user)));
        }

        // Register the recorded user ids first, so that none of them is given to another VM.
        found.sort_by_key(|(_, user)| user.is_none());
        let mut adoptions = Vec::new();
        for (vm, user) in found {
            let mut handles = self.handles();
            let user = match user {
                Some(user) => Some(user),
                // The record may become readable later. A new user id is safe: the user cannot open the VM's files, and
                // the process never runs as root.
                None => self.free_user(&handles, None).map_err(io::Error::other)?,
            };
            let (adopted, adoption) = oneshot::channel();
            let handle = self.start(&mut handles, vm, user, Some(adopted));
            drop(handles);
            if self
                .engine
                .layout
                .vm(&vm_name(vm))
                .temporary_mark()
                .exists()
            {
                handle.act(command::VmCommand::Destroy);
            }
            adoptions.push(adoption);
        }

        wait_for_adoptions(adoptions).await;
        Ok(())
    }

    /// Registers a VM, and starts its task. See [`TaskSetup::adopted`].
    fn start(
        self: &Arc<Self>,
        handles: &mut Registry,
        vm: VmId,
        user: Option<(u32, u32)>,
        adopted: Option<oneshot::Sender<()>>,
    ) -> VmHandle {
        let seen = Arc::new(watch::Sender::new(first_status(adopted.is_some())));
        let process = Arc::new(watch::Sender::new(None));
        let (commands, receiver) = mpsc::channel(COMMANDS);
        let (mut guest, ends) = Guest::new(self.pending_identities.clone());
        let volume_ports = guest.add_volume_port();
        let id = Arc::new(Mutex::new(vm));
        let handle = VmHandle {
            id: Arc::clone(&id),
            commands,
            seen,
            process,
            console: Wire::default(),
            network_link: NetworkLink::default(),
            guest,
            attached: Arc::default(),
            user,
        };
        handles.insert(vm, handle.clone());

        let speaking = guest::run(ends, self.asked.clone());
        let speaking = self.tasks.spawn_on(speaking, &self.threads);
        let relay = volume_port::Relay::new(&handle, &self.volumes).run(volume_ports);
        let relay = self.tasks.spawn_on(relay, &self.threads);
        let task = self.hypervisor.task(TaskSetup {
            engine: Arc::clone(&self.engine),
            name: vm_name(vm),
            commands: receiver,
            seen: Arc::clone(&handle.seen),
            process: Arc::clone(&handle.process),
            adopted,
            console: handle.console.clone(),
            network_link: handle.network_link.clone(),
            guest: handle.guest.clone(),
            fence: Arc::clone(&self.fence),
        });

        let vms = Arc::clone(self);
        let status = handle.seen.subscribe();
        let contact = handle.guest.watch();
        let supervisor = async move {
            tokio::select! {
                () = task => {}
                () = vms.forward_changes(&id, status, contact) => {}
            }

            speaking.abort();
            relay.abort();
            vms.unregister(&id);
            vms.changed.notify_one();
        };
        self.tasks.spawn_on(supervisor, &self.threads);
        handle
    }

    /// Wakes the reconciler whenever a VM's status, or the contact with its guest, changes.
    async fn forward_changes(
        &self,
        id: &Mutex<VmId>,
        mut status: watch::Receiver<VmStatus>,
        mut contact: watch::Receiver<Contact>,
    ) {
        loop {
            tokio::select! {
                changed = status.changed() => if changed.is_err() { return },
                changed = contact.changed() => if changed.is_err() { return },
            }
            let mut handles = self.handles();
            handles.mark_active(*id.lock());
            self.changed.notify_one();
        }
    }

    /// Removes the VM whose handles share `id`, unless another VM has replaced it.
    fn unregister(&self, id: &Arc<Mutex<VmId>>) {
        let mut handles = self.handles();
        let vm = *id.lock();
        if handles
            .get(&vm)
            .is_some_and(|handle| Arc::ptr_eq(&handle.id, id))
        {
            handles.remove(&vm);
        }
    }

    /// Releases all VMs, whose processes keep running. Returns when all tasks have finished their current work.
    pub async fn close(&self) {
        *self.handles() = Registry::default();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// The status of a VM before its task has done anything.
fn first_status(is_adopted: bool) -> VmStatus {
    VmStatus {
        busy: is_adopted,
        has_run: false,
        stays_paused: false,
        disk_full: false,
        paging: Default::default(),
        boots_again: None,
        exits: ExitHistory::default(),
        runs_on: None,
        has_group_card: false,
        phase: if is_adopted {
            VmPhase::Unknown
        } else {
            VmPhase::Absent
        },
    }
}

/// Waits until the tasks have taken over their processes, but at most [`ADOPTED_WITHIN`].
async fn wait_for_adoptions(adoptions: Vec<oneshot::Receiver<()>>) {
    let count = adoptions.len();
    let mut answered = 0;
    let all = async {
        for adopted in adoptions {
            // If the task has ended, there is nothing to take over.
            let _ended = adopted.await;
            answered += 1;
        }
    };

    if timeout(ADOPTED_WITHIN, all).await.is_err() {
        tracing::warn!(
            vms = count,
            answered,
            "not all VMs of the earlier agent answer yet"
        );
    }
}
