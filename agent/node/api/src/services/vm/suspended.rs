//! What calls about suspended VMs must know of the nodes: which ones can take a VM, and when waiting is in vain.

use std::time::Duration;

use domain::{
    Actor, Candidate, NodeId, ObjectKind, Power, Problem, Rejection, State, Vm, VmId, names,
};
use tokio::time::{Instant, sleep};

use super::reachable::check_suspension;
use crate::{calls::cluster_access::ClusterAccess, errors::ApiError};

/// Interval between two looks at the heartbeats.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a call waits for an offline node that it needs. An agent restarts in less, also on a busy host.
const RETURN_TIMEOUT: Duration = Duration::from_secs(7);
/// Time limit for the answer of a node that is asked whether it is there.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// True if a resume can choose its node. Otherwise it needs no claim, which saves an entry of the log.
pub(crate) fn has_choice(state: &State) -> bool {
    state.nodes.len() > 1
}

/// Gives the nodes a moment if the choice for a VM is about to improve: a node that has just started or has elected a
/// leader seems offline, and one that has returned first removes what the VM left there.
pub(crate) async fn wait_for_nodes(cluster: &ClusterAccess, vm: &Vm, deadline: Instant) {
    let deadline = deadline.min(Instant::now() + RETURN_TIMEOUT);
    while Instant::now() < deadline
        && !are_nodes_ready(&cluster.state(), vm, &cluster.candidates(None))
    {
        sleep(POLL_INTERVAL).await;
    }
}

fn are_nodes_ready(state: &State, vm: &Vm, online: &[Candidate]) -> bool {
    let Some(source) = state
        .own_source(vm)
        .filter(|source| has_choice(state) && !source.is_lost())
    else {
        return true;
    };
    online.iter().any(|candidate| {
        let has_files = source.is_in_bucket || source.nodes.contains(&candidate.node);
        has_files && !state.has_remains(candidate.node, vm.id)
    })
}

/// Returns once a VM has depended on an offline node for [`RETURN_TIMEOUT`], in the middle of a suspension or resume.
pub(crate) async fn until_stranded(cluster: &ClusterAccess, id: VmId) -> ApiError {
    let mut last_hope = Instant::now();
    loop {
        sleep(10 * POLL_INTERVAL).await;
        let state = cluster.state();
        match state
            .vms
            .get(&id)
            .filter(|vm| is_stranded(cluster, &state, vm))
        {
            Some(vm) if last_hope.elapsed() > RETURN_TIMEOUT => return may_run_offline(&state, vm),
            Some(_) => {}
            None => last_hope = Instant::now(),
        }
    }
}

/// Refuses a VM that an offline node was resuming.
pub(crate) fn check_not_stranded(
    cluster: &ClusterAccess,
    state: &State,
    vm: &Vm,
) -> Result<(), ApiError> {
    if is_stranded(cluster, state, vm) {
        return Err(may_run_offline(state, vm));
    }
    Ok(())
}

fn is_stranded(cluster: &ClusterAccess, state: &State, vm: &Vm) -> bool {
    cluster.heartbeats.is_offline(vm.node) && state.awaits_own_node(vm.id)
}

/// Refuses to stop a suspended VM whose node or files are away. As a stopped VM, it would have to wait for them.
pub(crate) async fn check_stoppable(
    cluster: &ClusterAccess,
    by: &Actor,
    vm: &str,
) -> Result<(), ApiError> {
    let state = cluster.state();
    let Ok(vm) = names::vm(&state, by, vm) else {
        return Ok(());
    };

    if vm.power == Power::Suspended
        && has_choice(&state)
        && vm.node != cluster.here()
        && !answers_soon(cluster, vm.node).await
    {
        let node = state.node_name(vm.node);
        return Err(refusal(vm, Problem::StopNeedsNode { node }));
    }

    check_suspension(cluster, &state, vm).await
}

async fn answers_soon(cluster: &ClusterAccess, node: NodeId) -> bool {
    let deadline = Instant::now() + RETURN_TIMEOUT;

    while !cluster.peers.is_there(node, PROBE_TIMEOUT).await {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(10 * POLL_INTERVAL).await;
    }
    true
}

fn may_run_offline(state: &State, vm: &Vm) -> ApiError {
    let node = state.node_name(vm.node);
    refusal(vm, Problem::MayRunOffline { node })
}

fn refusal(vm: &Vm, problem: Problem) -> ApiError {
    ApiError::from(Rejection::WrongState {
        kind: ObjectKind::Vm,
        name: vm.name.clone(),
        problem,
    })
}
