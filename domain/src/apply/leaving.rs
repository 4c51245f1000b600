//! Removes nodes from the cluster, with everything that only they held. Afterwards nothing in use refers to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{eviction, map, operation, removal, replicas, vm};
use crate::{
    KEPT_REMOVED,
    ids::{ImageId, NodeId, OperationId, SnapshotId, VmId},
    kind::ObjectKind,
    model::{Image, LostVm, Millis, Node, ObjectId, OperationState, RemovedNode, Snapshot, State},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

pub(super) fn delete_node(
    state: &mut State,
    by: &Actor,
    now: Millis,
    node: &str,
    force: bool,
) -> Outcome {
    let node = Arc::clone(names::node(state, node)?);
    let has_other_nodes = state
        .nodes
        .values()
        .any(|other| other.id != node.id && other.has_started());
    if node.has_started() && !has_other_nodes {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Node,
            name: node.name.clone(),
            problem: Problem::LastNode,
        });
    }
    if !force {
        removal::refuse_dependents(ObjectKind::Node, &node.name, only_there(state, by, node.id))?;
    }
    remove(state, now, &node);
    Ok(Response::DeletedNode(node.id))
}

/// Objects that would be lost with a node, each with its kind: its VMs, and the snapshots and images that only this
/// node holds.
fn only_there(state: &State, by: &Actor, node: NodeId) -> Vec<Problem> {
    let vms = state.vms.of(node);
    let snapshots = snapshots_of(state, node);
    let images = images_of(state, node);
    vms.map(|vm| removal::dependent(vm, by))
        .chain(
            snapshots
                .filter(|found| found.nodes.len() == 1)
                .map(|found| removal::dependent(found, by)),
        )
        .chain(
            images
                .filter(|found| found.nodes.len() == 1)
                .map(|found| removal::dependent(found, by)),
        )
        .collect()
}

fn snapshots_of(state: &State, node: NodeId) -> impl Iterator<Item = &Arc<Snapshot>> {
    state
        .snapshots
        .values()
        .filter(move |snapshot| snapshot.nodes.contains(&node))
}

fn images_of(state: &State, node: NodeId) -> impl Iterator<Item = &Arc<Image>> {
    state
        .images
        .values()
        .filter(move |image| image.nodes.contains(&node))
}

fn remove(state: &mut State, now: Millis, node: &Node) {
    let lost = format!("node {} was removed from the cluster", node.name);
    fail_operations(state, now, node.id, &lost);
    let vms = give_up_vms(state, now, node.id);
    let snapshots = give_up_snapshots(state, now, node.id, &lost);
    let images = give_up_images(state, node.id);
    forget(state, node.id);
    let removed = RemovedNode {
        name: node.name.clone(),
        removed_at: now,
        vms,
        snapshots,
        images,
    };
    state.removed.insert(node.id, Arc::new(removed));
    while state.removed.len() > KEPT_REMOVED {
        state.removed.pop_first();
    }
}

fn fail_operations(state: &mut State, now: Millis, node: NodeId, reason: &str) {
    let open: Vec<OperationId> = state
        .operations
        .values()
        .filter(|operation| operation.state == OperationState::Open)
        .filter(|operation| operation.node == node || operation.to == Some(node))
        .map(|operation| operation.id)
        .collect();
    for id in open {
        // The outcome does not matter: the operation is open.
        let _failed = operation::fail_operation(state, now, id, reason, false);
    }
}

fn give_up_vms(state: &mut State, now: Millis, node: NodeId) -> BTreeMap<VmId, LostVm> {
    let mut given_up = BTreeMap::new();
    for vm in state.vms.of(node) {
        let lost = LostVm {
            name: vm.name.clone(),
            owner: vm.ownership.owner.clone(),
        };
        given_up.insert(vm.id, lost);
    }

    for id in given_up.keys() {
        vm::remove(state, now, *id);
    }
    given_up
}

/// Removes the node from all snapshots. A snapshot without any node stays listed as lost if it has a name or
/// dependents.
fn give_up_snapshots(
    state: &mut State,
    now: Millis,
    node: NodeId,
    lost: &str,
) -> BTreeMap<SnapshotId, String> {
    let held: Vec<SnapshotId> = snapshots_of(state, node).map(|found| found.id).collect();
    let mut given_up = BTreeMap::new();
    for id in held {
        if let Some(found) = state.snapshots.get(&id)
            && found.nodes.len() == 1
        {
            given_up.insert(id, found.shown_name());
        }
        // An earlier iteration may have deleted it.
        let _gone = removal::lost_snapshot(state, now, id, node, lost);
    }
    given_up
}

/// Removes the node from all images. An image without any node stays listed if it has dependents.
fn give_up_images(state: &mut State, node: NodeId) -> BTreeMap<ImageId, String> {
    let held: Vec<ImageId> = images_of(state, node).map(|found| found.id).collect();
    let mut given_up = BTreeMap::new();
    for id in held {
        let Some(image) = state.images.get_mut(&id).map(Arc::make_mut) else {
            continue;
        };
        image.nodes.remove(&node);
        if image.nodes.is_empty() {
            given_up.insert(id, image.name.clone());
            if removal::dependents_of_image(state, &Actor::cluster(), id).is_empty() {
                state.images.remove(&id);
            }
        }
    }
    given_up
}

/// Deletes a node that has no VMs, and all references to it.
fn forget(state: &mut State, node: NodeId) {
    state.nodes.remove(&node);

    replicas::forget_node(state, node);
    eviction::forget_node(state, node);
    map::forget_node(state, node);
    state.tokens.retain(|_, token| token.node != Some(node));
    let waiting = state.tombstones.iter();
    let waiting: Vec<ObjectId> = waiting
        .filter(|(_, tombstone)| tombstone.nodes.contains(&node))
        .map(|(object, _)| *object)
        .collect();
    for object in waiting {
        let Some(tombstone) = state.tombstones.get_mut(&object) else {
            continue;
        };
        tombstone.nodes.remove(&node);
        if tombstone.nodes.is_empty() {
            state.tombstones.remove(&object);
        }
    }
}

/// Forgets a node that was admitted but has not started: it joined again, gave up or missed its deadline.
pub(super) fn forget_newcomer(state: &mut State, node: NodeId) {
    if state
        .nodes
        .get(&node)
        .is_some_and(|node| !node.has_started())
    {
        forget(state, node);
    }
}

/// Never refused: there may be no such node.
pub(super) fn forget_newcomers(state: &mut State, now: Millis) -> Outcome {
    let late: BTreeSet<NodeId> = state
        .nodes
        .values()
        .filter(|node| node.start_by.is_some_and(|end| end <= now))
        .map(|node| node.id)
        .collect();
    for node in late {
        forget_newcomer(state, node);
    }
    Ok(Response::Done)
}
