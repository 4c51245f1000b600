//! Removes the records of suspended VMs whose snapshots this node has evicted. A record would keep the files from the
//! sweep, and the snapshot has all that the VM needs.

use std::time::Duration;

use domain::{NodeId, Power, State, Vm};
use tokio::time::timeout;
use vms::{
    command::VmCommand,
    status::{VmPhase, VmStatus},
};

use crate::node::Node;

/// Time limit for the removal of one VM's folder.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn remove_evicted_records(node: &Node) {
    if !node.cluster.has_caught_up() {
        return;
    }

    for (id, handle) in node.vms.all() {
        let status = handle.seen();
        let state = node.cluster.state();
        let is_evicted = state
            .vms
            .get(&id)
            .is_some_and(|vm| is_evicted(&state, node.cluster.here(), vm, &status));

        if is_evicted
            && handle.act(VmCommand::Destroy)
            && timeout(TIMEOUT, handle.gone()).await.is_err()
        {
            tracing::warn!(vm = %id, "the record of an evicted VM is not removed yet; its files stay for now");
        }
    }
}

fn is_evicted(state: &State, node: NodeId, vm: &Vm, status: &VmStatus) -> bool {
    let has_ended =
        !status.busy && matches!(status.phase, VmPhase::Ended { boot, .. } if boot <= vm.boot);
    if !has_ended || vm.power != Power::Suspended || vm.is_going_back {
        return false;
    }

    // If the snapshot is lost, the VM can still boot from the disk in its record.
    state
        .own_source(vm)
        .is_some_and(|source| !source.nodes.contains(&node) && !source.is_lost())
}
