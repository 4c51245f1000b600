//! Quotas and cordons limit what users start. This module has the exceptions for work that only saves an existing VM.

use std::{cmp::Reverse, sync::Arc};

use super::isolation::IsolationDemand;
use crate::{
    Candidate, Millis, Node, NodeId, Rejection, Snapshot, State, Usage, Vm, copies::could_run,
    features::RESCUES,
};

impl State {
    /// Returns the cluster as it would be if only drained nodes were cordoned. It serves to place what would otherwise
    /// be lost, and its changes are never stored.
    pub fn without_cordons(&self) -> Self {
        let mut open = self.clone();
        for node in open
            .nodes
            .values_mut()
            .filter(|node| node.is_only_cordoned())
        {
            Arc::make_mut(node).schedulable = true;
        }
        open
    }
}

/// True if a VM's node has been asked to leave the cluster.
pub(super) fn is_departing(state: &State, vm: &Vm) -> bool {
    let node = state.nodes.get(&vm.node);
    state.has_feature(RESCUES) && node.is_some_and(|node| node.deadline().is_some())
}

/// True while a VM's node races against the deadline of its departure.
pub(super) fn is_racing(state: &State, now: Millis, vm: &Vm) -> bool {
    is_departing(state, vm) && state.nodes[&vm.node].deadline() > Some(now)
}

/// True if a VM's node has a drain of any kind.
pub(super) fn is_drained(state: &State, vm: &Vm) -> bool {
    let node = state.nodes.get(&vm.node);
    state.has_feature(RESCUES) && node.is_some_and(|node| node.drain.is_some())
}

/// Checks the quota for the snapshot of a move or a suspension, unless the VM's node is being drained.
pub(super) fn check_snapshot_quota(state: &State, vm: &Vm) -> Result<(), Rejection> {
    if is_drained(state, vm) {
        return Ok(());
    }
    state.check_quota(&vm.ownership.owner, Usage::of_snapshot())
}

/// Checks the quota for a VM that is about to run, unless it was a drain that suspended it.
pub(super) fn check_running_quota(state: &State, vm: &Vm) -> Result<(), Rejection> {
    if vm.counts_as_running() || vm.rests_from.is_some() && state.has_feature(RESCUES) {
        return Ok(());
    }
    state.check_quota(&vm.ownership.owner, Usage::of_running(vm))
}

/// Refuses to keep a scheduled snapshot that exceeds the quota. The schedule would replace each one, without limit.
pub(super) fn check_keeping(state: &State, snapshot: &Snapshot) -> Result<(), Rejection> {
    if !snapshot.is_scheduled || !state.has_feature(RESCUES) {
        return Ok(());
    }

    let mut others = state.clone();
    others.snapshots.remove(&snapshot.id);
    others.check_quota(&snapshot.ownership.owner, Usage::of_snapshot())
}

/// The candidates that can keep the files of a VM without a process, the best first. That needs no free memory.
pub(super) fn shelters(state: &State, vm: &Vm, candidates: &[Candidate]) -> Vec<NodeId> {
    let mut nodes: Vec<(&Node, u32)> = Vec::new();
    for candidate in candidates.iter().filter(|one| one.node != vm.node) {
        if let Some(node) = state
            .nodes
            .get(&candidate.node)
            .filter(|node| node.drain.is_none())
        {
            nodes.push((node, candidate.room.map_or(0, |room| room.disk_mib)));
        }
    }

    let isolation = IsolationDemand::of_boot(state, &vm.ownership.owner, &vm.spec, false);
    nodes.sort_by_key(|&(node, free_mib)| {
        (
            free_mib == 0,
            isolation.ineligible(node).is_some(),
            !could_run(state.version, node, None),
            !node.schedulable,
            Reverse(free_mib),
        )
    });
    nodes.into_iter().map(|(node, _)| node.id).collect()
}
