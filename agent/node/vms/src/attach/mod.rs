//! Gives running VMs the layers, devices and size that the replicated state names.
//!
//! Operations do this for their VMs before they answer. [`Attacher`] does it in all other cases, also after a killed
//! agent. Every step can be repeated.

pub mod devices;
pub mod disk;
mod guest;
pub mod layers;
pub mod size;

use std::sync::Arc;

use client::failure::chain;
use common::{cluster::Cluster, tasks::TaskTracker};
use domain::{AppLayers, HostDevice, OperationId, State, Vm, VmId};
use os::backoff::Backoff;
use storage::Storage;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{VmHandle, Vms, status::VmPhase};

/// Time until a VM is checked again although the state has not changed. A check of layers wakes the guest.
const BACKOFF: Backoff = Backoff::from_millis(500, 60_000);

/// What there is to do for a VM.
#[derive(Debug, PartialEq, Eq)]
struct Work {
    boot: u64,
    /// Set if the guest has not confirmed its layers, or has not given up replaced ones.
    layers: Option<AppLayers>,
    devices: Vec<HostDevice>,
    unplugging: Vec<OperationId>,
}

impl Work {
    fn of(state: &State, vm: &Vm) -> Option<Self> {
        let layers = &vm.spec.attachments.layers;
        // After a restore, the state's slots may not be those under the guest's mounts.
        let is_current = !state.is_unconfirmed(vm.id) && state.gap(vm).is_none();
        let is_open = is_current && (layers.is_changing || layers.replaced().next().is_some());
        if !(is_open || vm.spec.has_devices()) || vm.is_going_back || vm.reported_boot != vm.boot {
            return None;
        }
        Some(Self {
            boot: vm.boot,
            layers: is_open.then(|| layers.clone()),
            devices: state.devices_of(vm.id, vm.node),
            unplugging: state
                .unplugging(vm.id)
                .map(|operation| operation.id)
                .collect(),
        })
    }
}

fn runs(handle: &VmHandle, boot: u64) -> bool {
    handle.seen().phase == VmPhase::Running { boot }
}

/// Attaches layers and devices in the background.
#[derive(Debug, Clone)]
pub struct Attacher {
    pub cluster: Arc<Cluster>,
    /// The files of layers.
    pub storage: Arc<Storage>,
    pub vms: Arc<Vms>,
    /// Cancelled when the agent ends.
    pub cancel: CancellationToken,
    pub tasks: TaskTracker,
}

impl Attacher {
    /// Starts a task for each running VM of this node that needs one. The state must have been up to date once.
    pub fn reconcile(&self, state: &State) {
        for vm in state.vms.active_of(self.cluster.here()) {
            self.reconcile_size(state, vm);
            if Work::of(state, vm).is_some()
                && let Some(handle) = self.vms.get(vm.id).filter(|handle| runs(handle, vm.boot))
                && let Ok(turn) = Arc::clone(&handle.attached.reconciling).try_lock_owned()
            {
                let context = self.clone();
                let id = vm.id;
                self.tasks.spawn(async move {
                    let _turn = turn;
                    tokio::select! {
                        () = context.cancel.cancelled() => {}
                        () = handle.gone() => {}
                        () = context.follow(id, &handle) => {}
                    }
                });
            }
        }
    }

    /// Starts tasks that give a running VM its processors, memory and disk, if it may lack them.
    fn reconcile_size(&self, state: &State, vm: &Vm) {
        let Some(handle) = self.vms.get(vm.id).filter(|handle| runs(handle, vm.boot)) else {
            return;
        };
        let has_larger_disk = disk::is_behind(state, vm, handle.guest());
        if vm.is_going_back || !(has_larger_disk || vm.spec.maxima.is_some()) {
            return;
        }

        let id = vm.id;
        if size::is_due(vm, &handle) {
            let cluster = Arc::clone(&self.cluster);
            let handle = handle.clone();
            self.spawn_resize(id, async move {
                size::apply(&cluster, id, &handle)
                    .await
                    .map_err(|error| error.reason)
            });
        }
        if has_larger_disk && disk::is_due(&handle) {
            let disk_bytes = vm.spec.disk_bytes;
            self.spawn_resize(
                id,
                async move { disk::grow_fork(&handle, disk_bytes).await },
            );
        }
    }

    fn spawn_resize(
        &self,
        vm: VmId,
        work: impl Future<Output = Result<(), String>> + Send + 'static,
    ) {
        let cancel = self.cancel.clone();
        self.tasks.spawn(async move {
            if let Some(Err(problem)) = cancel.run_until_cancelled(work).await {
                tracing::info!(%vm, problem, "a guest has not taken its size");
            }
        });
    }

    /// What there is to do for a VM, if it runs on this node.
    fn work(&self, state: &State, id: VmId, handle: &VmHandle) -> Option<Work> {
        let vm = state
            .vms
            .get(&id)
            .filter(|vm| vm.node == self.cluster.here())?;
        Work::of(state, vm).filter(|work| runs(handle, work.boot))
    }

    /// Works until nothing is left to do, or the VM no longer runs.
    async fn follow(&self, id: VmId, handle: &VmHandle) {
        let mut pauses = BACKOFF.start();
        while let Some(work) = self.work(&self.cluster.state(), id, handle) {
            if let Some(layers) = &work.layers
                && let Err(error) = layers::apply_and_report(
                    &self.cluster,
                    &self.storage,
                    (id, work.boot),
                    handle,
                    layers,
                )
                .await
            {
                tracing::warn!(vm = %id, error = %chain(&error), "cannot change the layers of a VM; trying again");
            }
            devices::attach(&self.cluster, &self.vms, id, None).await;

            let deadline = Instant::now() + pauses.next_pause();
            let changed = self.cluster.wait_for(deadline, |state| {
                (self.work(state, id, handle).as_ref() != Some(&work)).then_some(())
            });
            if changed.await.is_some() {
                pauses = BACKOFF.start();
            }
        }
    }
}
