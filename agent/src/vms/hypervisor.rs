//! What operations on this node's VMs share: forks, captures, moves, and the processes that wait for them.

use std::sync::Arc;

use raft::state::{GuestAgent, Source, State, Vm};
use tokio::sync::Notify;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Vms,
    fork::Forks,
    guest::{Introduction, identity},
    pool::Pool,
    secrets::Secrets,
};
use crate::{cluster::Cluster, helpers::switch::Switch, host::Host, storage::Storage};

/// Carries out operations on this node's VMs.
#[derive(Debug)]
pub struct Hypervisor {
    /// The membership in the cluster.
    pub cluster: Arc<Cluster>,
    /// The machine that this agent runs on.
    pub host: Arc<Host>,
    /// The files of images and snapshots.
    pub storage: Arc<Storage>,
    /// The VMs of this node.
    pub vms: Arc<Vms>,
    /// The operations of this node.
    pub forks: Forks,
    /// Forks that were started in advance.
    pub pool: Pool,
    /// Secrets for the guests of forks, in memory only.
    pub secrets: Secrets,
    /// The networks of this node's VM groups.
    pub switch: Switch,
    /// Wakes the reconciler.
    pub wake: Arc<Notify>,
    /// Cancelled when the agent ends.
    pub cancel: CancellationToken,
    /// All tasks of the agent.
    pub tasks: TaskTracker,
}

impl Hypervisor {
    /// Sends a VM's guest its identity for this boot, if the VM runs here.
    pub fn introduce(&self, state: &State, vm: &Vm, boot: u64) {
        let Some(handle) = self.vms.get(vm.id) else {
            return;
        };
        let secrets = vm
            .operation
            .filter(|_| vm.has_secrets)
            .and_then(|operation| self.secrets.get(operation));
        let identity = identity::identity(state, vm, boot, secrets.as_deref());
        let agent = state
            .images
            .get(&vm.spec.image)
            .map(|image| image.guest_agent);
        // A guest with our kernel may have been captured just before its agent started.
        let lacked_agent = match vm.source {
            Source::Snapshot(id) if state.boots_from_disk(&vm.spec) => {
                let content = state
                    .snapshots
                    .get(&id)
                    .and_then(|snapshot| snapshot.content.as_ref());
                content.is_some_and(|content| !content.agent)
            }
            _ => false,
        };
        handle
            .guest()
            .expect_agent(agent != Some(GuestAgent::None) && !lacked_agent);
        handle.guest().introduce(Introduction {
            identity,
            is_qemu: agent == Some(GuestAgent::Qemu),
            first_boot: identity::first_boot(vm),
        });
    }
}
