//! Waits until nodes have completed a change that was recorded in the replicated state.

use std::time::Duration;

use common::cluster::heartbeats::HEARTBEAT_INTERVAL;
use domain::{ObjectId, ObjectKind, Phase, Power, Rejection, VmId};
use tokio::time::Instant;

use super::cluster_access::{ClusterAccess, node_of};
use crate::errors::{ApiError, failure};

/// Longest time to wait until nodes have deleted an object's files.
const MAX_DELETION: Duration = Duration::from_secs(30);

/// Waits until a VM has reached its desired power state, or has failed to.
pub(crate) async fn wait_for_power_state(
    cluster: &ClusterAccess,
    id: VmId,
    deadline: Instant,
) -> Result<(), ApiError> {
    let reached = cluster.wait_for(deadline, |state| {
        let Some(vm) = state.vms.get(&id) else {
            return Some(Err(ApiError::from(Rejection::NotFound {
                kind: ObjectKind::Vm,
                name: id.to_string(),
            })));
        };
        power_outcome(vm)
    });
    match cluster.unless_lost(reached, node_of(id)).await? {
        Some(result) => result,
        None => Err(ApiError::Pending {
            what: format!("VM {id}"),
            operation: None,
        }),
    }
}

/// Returns `None` while a VM is still on its way to its desired power state.
fn power_outcome(vm: &domain::Vm) -> Option<Result<(), ApiError>> {
    if vm.reported_boot < vm.boot {
        return None;
    }

    let exit_code = vm.ending.as_ref().and_then(|ending| ending.exit_code);
    match (vm.phase, vm.power) {
        (Phase::Running, Power::Running)
        | (Phase::Paused, Power::Paused)
        | (Phase::Stopped | Phase::Failed, Power::Stopped { .. }) => Some(Ok(())),
        // The guest has done its work so soon that it was never seen running.
        (Phase::Stopped, Power::Running) if exit_code == Some(0) => Some(Ok(())),
        (Phase::Failed, _) => Some(Err(failure::of_vm(vm))),
        (Phase::Paused, Power::Running | Power::Stopped { force: false })
            if !vm.reason.is_empty() =>
        {
            let problem = format!("VM {:?} is paused: {}", vm.name, vm.reason);
            Some(Err(ApiError::DiskFull(problem)))
        }
        _ => None,
    }
}

/// Waits until all nodes have deleted their files of a deleted object. Returns `false` if the remaining nodes are
/// offline, or do not finish in time.
pub(crate) async fn wait_until_purged(
    cluster: &ClusterAccess,
    object: ObjectId,
    deadline: Instant,
) -> bool {
    let deadline = deadline.min(Instant::now() + MAX_DELETION);
    // A node that goes offline changes nothing in the state, so the heartbeats need their own look.
    while let Some(tombstone) = cluster.state().tombstones.get(&object) {
        let online = cluster.heartbeats.online().unwrap_or_default();
        if tombstone.nodes.is_disjoint(&online) || Instant::now() >= deadline {
            return false;
        }

        let next_look = deadline.min(Instant::now() + HEARTBEAT_INTERVAL);
        cluster
            .wait_for(next_look, |state| {
                (state.tombstones.get(&object) != Some(tombstone)).then_some(())
            })
            .await;
    }
    true
}
