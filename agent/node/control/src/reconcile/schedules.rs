//! Scheduled snapshots. The node where a VM lives starts each snapshot when it is due, as `snapshot create` would. Due
//! times follow from the replicated state and the cluster time ([`State::snapshots_due`], pure), so a restarted agent,
//! or the node to which a VM was moved, continues the schedule. The daemon starts this task.
//!
//! [`State::snapshots_due`]: domain::State::snapshots_due

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use domain::{Actor, Millis, OperationId, TakeScheduled, VmId};
use os::{
    sizing::Sizing,
    ticks::{IDLE_TICK, next_tick},
};
use tokio::time::Instant;
use ulid::Ulid;

use crate::node::Node;

/// Interval between two checks. Each check covers only this node's VMs.
const PAUSE: Duration = Duration::from_millis(500);
/// Pause after a refused snapshot before the next attempt.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);
/// Time limit for a proposal.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a capture, in milliseconds.
const CAPTURE_TIMEOUT: Millis = 60_000;

/// Takes due snapshots until the agent ends.
pub async fn run(node: Arc<Node>) {
    let mut refused: BTreeMap<VmId, Instant> = BTreeMap::new();
    loop {
        let here = node.cluster.here();
        let has_schedules = node
            .cluster
            .state()
            .vms
            .active_of(here)
            .any(|vm| vm.schedule.is_some());
        tokio::select! {
            () = node.cancel.cancelled() => return,
            () = next_tick(if has_schedules { PAUSE } else { IDLE_TICK }) => {}
        }
        // Right after its start, this node's state may be old, and show snapshots as due that were taken long ago.
        if !node.cluster.has_caught_up() {
            continue;
        }
        refused.retain(|_, at| at.elapsed() < REFUSED_PAUSE);
        let state = node.cluster.state();
        let but = refused.keys().copied().collect();
        let at_once = Sizing::here().scheduled_snapshots;
        for vm in state.snapshots_due(here, node.cluster.now(), at_once, &but) {
            if !begin(&node, vm).await {
                refused.insert(vm, Instant::now());
            }
        }
    }
}

/// Starts a scheduled snapshot. Returns `false` if the cluster refused it, so that the next attempt must wait.
async fn begin(node: &Node, vm: VmId) -> bool {
    let command = TakeScheduled {
        operation: OperationId::from_ulid(Ulid::generate().0),
        vm,
        node: node.cluster.here(),
        candidates: node.candidates(),
        expires_at: node.cluster.now() + CAPTURE_TIMEOUT,
    }
    .into();
    let deadline = Instant::now() + TIMEOUT;
    let cluster = Actor::cluster();
    let proposed = node.cluster.propose_for(&cluster, None, command, deadline);
    match proposed.await {
        Ok(Ok(_)) => true,
        Ok(Err(refusal)) => {
            tracing::warn!(%vm, %refusal, "cannot take a scheduled snapshot; trying again");
            false
        }
        Err(error) => {
            tracing::debug!(%vm, %error, "cannot start a scheduled snapshot yet");
            true
        }
    }
}
