//! Plans which operations this node starts and which ones it gives up.

use std::collections::BTreeSet;

use domain::{Millis, NodeId, Operation, OperationId, OperationKind, OperationState, State, VmId};

use super::{Action, Observed};
use crate::vms::status::VmPhase;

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

/// True if an operation can no longer be given up. For a reset: the VM's old process is gone, and its replacement
/// exists or must be started. For a move: the VM already lives on this node.
fn must_be_completed(state: &State, operation: &Operation, observed: &Observed) -> bool {
    if operation.has_arrived() {
        return true;
    }
    let (OperationKind::Reset, Some(vm)) = (operation.kind, operation.vm) else {
        return false;
    };
    let wanted = state.vms.get(&vm).map(|vm| vm.boot);
    match observed.vms.get(&vm).map(|seen| &seen.phase) {
        None => wanted.is_some(),
        Some(VmPhase::Booting { boot } | VmPhase::Running { boot } | VmPhase::Paused { boot }) => {
            wanted.is_some_and(|wanted| *boot > wanted)
        }
        Some(VmPhase::Unknown | VmPhase::Absent | VmPhase::Ended { .. }) => false,
    }
}

/// Returns the actions for operations, with the cluster time `now`.
pub(super) fn plan_operations(
    state: &State,
    node: NodeId,
    now: Millis,
    observed: &Observed,
) -> Vec<Action> {
    let mut actions = Vec::new();
    let open = |operation: &OperationId| {
        state
            .operations
            .get(operation)
            .is_some_and(|op| op.state == OperationState::Open)
    };
    for operation in state.operations.values() {
        if operation.state != OperationState::Open {
            continue;
        }
        let has_part = state.has_part(operation, node);
        if operation.node != node {
            // The operation's own node decides whether to give it up. This node only creates its share of the children,
            // and reports on them.
            if has_part
                && !observed.operations.contains(&operation.id)
                && observed.is_usable(operation.snapshot)
            {
                actions.push(Action::Run(operation.id));
            }
            continue;
        }
        let running = observed.operations.contains(&operation.id);
        let give_up = |reason: &str, cancelled| Action::GiveUp {
            operation: operation.id,
            reason: reason.to_owned(),
            cancelled,
            running,
        };
        if must_be_completed(state, operation, observed) {
            if !running && observed.is_usable(operation.snapshot) {
                actions.push(Action::Run(operation.id));
            }
        } else if operation.cancel_requested {
            actions.push(give_up("it was cancelled", true));
        } else if !has_part {
            // The other nodes are still working on their shares.
        } else if !running && now > operation.expires_at {
            actions.push(give_up(
                "its node was away until the operation had expired",
                false,
            ));
        } else if !running && observed.is_usable(operation.snapshot) {
            actions.push(Action::Run(operation.id));
        }
    }
    for operation in observed
        .operations
        .iter()
        .filter(|operation| !open(operation))
    {
        actions.push(Action::GiveUp {
            operation: *operation,
            reason: "it ended without this node".to_owned(),
            cancelled: false,
            running: true,
        });
    }
    actions
}
