//! Tells whether a change of the state can concern a node. Pure.
//!
//! A round of the reconciler visits all active VMs of its node. If each entry of the log caused one, a node's work would
//! grow with the whole cluster.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use domain::{NodeId, Operation, OperationKind, Snapshot, State};

/// False only if all changes since `before` are the business of other nodes. A change that this misses waits for the
/// next regular round.
pub fn concerns(node: NodeId, before: &State, state: &State) -> bool {
    let mut vms = state.vms.all().differences(before.vms.all());
    let mut operations = state.operations.differences(&before.operations);
    let mut snapshots = state.snapshots.differences(&before.snapshots);
    let mut tombstones = state.tombstones.differences(&before.tombstones);

    vms.any(|(_, then, now)| then.into_iter().chain(now).any(|vm| vm.node == node))
        || operations.any(|(_, then, now)| {
            then.is_some_and(|then| takes_part(node, before, then))
                || now.is_some_and(|now| takes_part(node, state, now))
        })
        || snapshots.any(|(_, then, now)| {
            let mut versions = then.into_iter().chain(now);
            versions.any(|snapshot| may_need(node, state, snapshot))
        })
        || tombstones.any(|(_, then, now)| {
            let mut versions = then.into_iter().chain(now);
            versions.any(|tombstone| tombstone.nodes.contains(&node))
        })
        || has_other_changes(before, state)
}

fn takes_part(node: NodeId, state: &State, operation: &Operation) -> bool {
    operation.node == node
        || operation.to == Some(node)
        || (operation.kind == OperationKind::Fork && state.has_part(operation, node))
}

/// Any node may need a snapshot with a name: for a copy, a reset or ready forks.
fn may_need(node: NodeId, state: &State, snapshot: &Snapshot) -> bool {
    snapshot.is_named()
        || snapshot.warm > 0
        || snapshot.nodes.contains(&node)
        || snapshot.copies.contains(&node)
        || state.vms.made_from(snapshot.id).any(|vm| vm.node == node)
}

/// True if something has changed that belongs to no single node, and that a plan or a guest's settings depend on.
fn has_other_changes(before: &State, state: &State) -> bool {
    state.features != before.features
        || state.review != before.review
        || state.nodes != before.nodes
        || state.quotas != before.quotas
        || state.egress_limits != before.egress_limits
        || state.vault != before.vault
        || state.secrets != before.secrets
        || state.images.differences(&before.images).next().is_some()
        || state.volumes.differences(&before.volumes).next().is_some()
}
