//! Plans which operations this node starts and which ones it gives up.

use std::collections::BTreeSet;

use domain::{Millis, NodeId, Operation, OperationKind, OperationState, Power, State, Vm, VmId};
use vms::status::VmPhase;

use super::{Action, Observed};

/// Returns the VMs that are being reset, suspended or moved. They belong to their operations until the results are
/// known.
pub(super) fn taken_by_operations(state: &State, node: NodeId) -> BTreeSet<VmId> {
    state
        .operations
        .values()
        .filter(|operation| {
            operation.node == node
                && operation.state == OperationState::Open
                && matches!(
                    operation.kind,
                    OperationKind::Reset | OperationKind::Suspend | OperationKind::Move
                )
        })
        .filter_map(|operation| operation.vm)
        .collect()
}

/// True until the fork that creates a VM has reported its result, even if a user has restarted the VM since.
pub(super) fn belongs_to_fork(state: &State, vm: &Vm) -> bool {
    let fork = vm.operation.and_then(|id| state.operations.get(&id));
    fork.is_some_and(|fork| {
        let number = (vm.id.0 - fork.id.child(0).0) as u32;
        fork.state == OperationState::Open && !fork.results.contains_key(&number)
    })
}

/// Returns the VMs whose capture may still reach the state. Until then, only a VM's record refers to the older layers
/// that the snapshot shares with it, so neither the VM's deletion nor its next boot may replace the record.
pub(super) fn with_unreported_capture(state: &State, node: NodeId) -> BTreeSet<VmId> {
    let open = state.operations.values().filter(|operation| {
        operation.node == node
            && operation.state == OperationState::Open
            && operation.kind != OperationKind::Move
    });
    open.filter(|operation| {
        let snapshot = state.snapshots.get(&operation.snapshot);
        snapshot.is_some_and(|snapshot| snapshot.content.is_none())
    })
    .filter_map(|operation| operation.vm)
    .collect()
}

/// True if an operation can no longer be given up. For a reset: the VM's old process is gone, and its replacement
/// exists or must be started. For a move: the VM already lives on this node. For a suspension: only its snapshot still has
/// the guest's memory.
fn must_be_completed(state: &State, operation: &Operation, observed: &Observed) -> bool {
    if operation.has_arrived() {
        return true;
    }
    if let (OperationKind::Suspend, Some(vm)) = (operation.kind, operation.vm) {
        let snapshot = state.snapshots.get(&operation.snapshot);
        let phase = observed.vms.get(&vm).map(|status| &status.phase);
        return snapshot.is_some_and(|snapshot| snapshot.copies_on_disk() > 0)
            && matches!(phase, Some(VmPhase::Ended { .. }));
    }

    let (OperationKind::Reset, Some(vm)) = (operation.kind, operation.vm) else {
        return false;
    };
    let recorded_boot = state.vms.get(&vm).map(|vm| vm.boot);
    match observed.vms.get(&vm).map(|status| &status.phase) {
        None => recorded_boot.is_some(),
        Some(
            VmPhase::Booting { boot }
            | VmPhase::Running { boot }
            | VmPhase::Paused { boot }
            | VmPhase::Ended { boot, .. },
        ) => recorded_boot.is_some_and(|recorded_boot| *boot > recorded_boot),
        Some(VmPhase::Unknown | VmPhase::Absent) => false,
    }
}

/// True if a VM that is being resumed has a process that does not answer. A failure would let it resume a second time.
fn may_have_resumed(state: &State, operation: &Operation, observed: &Observed) -> bool {
    let Some(vm) = operation.vm.and_then(|vm| state.vms.get(&vm)) else {
        return false;
    };
    let status = observed.vms.get(&vm.id);
    vm.power == Power::Suspended
        && vm.is_going_back
        && status.is_some_and(|status| status.has_run && status.phase == VmPhase::Unknown)
}

/// Returns the actions for operations, with the cluster time `now`.
pub(super) fn plan_operations(
    state: &State,
    node: NodeId,
    now: Millis,
    observed: &Observed,
) -> Vec<Action> {
    let mut actions = Vec::new();
    for operation in state.operations.values() {
        if operation.state == OperationState::Open {
            actions.extend(plan_open(state, node, now, observed, operation));
        }
    }

    for id in &observed.operations {
        let operation = state.operations.get(id);
        let is_reassigned =
            operation.is_some_and(|one| one.kind == OperationKind::Reset && one.node != node);
        if is_reassigned
            || operation.is_none_or(|operation| operation.state != OperationState::Open)
        {
            actions.push(Action::GiveUp {
                operation: *id,
                reason: "it ended without this node".to_owned(),
                cancelled: false,
                running: true,
            });
        }
    }
    actions
}

/// Decides whether this node starts an open operation, gives it up, or leaves it alone.
fn plan_open(
    state: &State,
    node: NodeId,
    now: Millis,
    observed: &Observed,
    operation: &Operation,
) -> Option<Action> {
    let has_part = state.has_part(operation, node);
    let running = observed.operations.contains(&operation.id);
    let can_start = !running && observed.is_usable(operation.snapshot);
    let start = can_start.then_some(Action::Run(operation.id));

    if operation.node != node {
        // The operation's own node decides whether to give it up. This node only creates its share of the children,
        // and reports on them.
        return if has_part { start } else { None };
    }
    if operation.is_tentative() {
        // This state may be outdated, and the resume another node's. The operation itself gives up in a safe way.
        if !(running && operation.cancel_requested) {
            return if observed.caught_up { start } else { None };
        }
    } else if may_have_resumed(state, operation, observed) {
        return None;
    } else if must_be_completed(state, operation, observed) {
        return start;
    }

    let reason = if operation.cancel_requested {
        "it was cancelled"
    } else if !has_part {
        // The other nodes are still working on their shares.
        return None;
    } else if !running && now > operation.expires_at {
        "its node was away until the operation had expired"
    } else {
        return start;
    };
    Some(Action::GiveUp {
        operation: operation.id,
        reason: reason.to_owned(),
        cancelled: operation.cancel_requested,
        running,
    })
}
