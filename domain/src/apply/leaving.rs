//! Removes nodes from the cluster, with everything that only they held. Afterwards nothing in use refers to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    eviction, ha, map, operation, past, preconditions::wrong_state, relocation, removal, replicas,
    serving, store, suspensions, trails, vm, volume_location,
};
use crate::{
    KEPT_REMOVED,
    command::Holding,
    features::{OLDEST_RECORDS, RESCUES, RESUME_ANYWHERE, SECOND_COPIES},
    ids::{ImageId, NodeId, OperationId, SnapshotId, VmId},
    kind::ObjectKind,
    model::{
        Ha, Image, LostVm, Millis, Node, ObjectId, OperationState, Phase, Power, RemovedNode,
        Restored, Snapshot, State, Unknown, Vm, VmSource,
    },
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
    check_others_remain(state, &node)?;
    if !force {
        removal::refuse_dependents(ObjectKind::Node, &node.name, only_there(state, by, node.id))?;
    }
    if let Some(vm) = state.vms.of(node.id).find(|vm| {
        (survives(state, vm) || restore_point(state, vm).is_some())
            && relocation::successor(state, vm).is_none()
    }) {
        return Err(wrong_state(vm, Problem::RemainsEverywhere));
    }

    remove(state, now, &node);
    Ok(Response::DeletedNode(node.id))
}

/// Refuses to remove the last node that can vote.
fn check_others_remain(state: &State, node: &Node) -> Result<(), Rejection> {
    let others = state.nodes.values();
    let others = Vec::from_iter(others.filter(|other| other.id != node.id && other.has_started()));
    let problem = if node.has_started() && others.is_empty() {
        Problem::LastNode
    } else if node.can_vote() && !others.iter().any(|other| other.can_vote()) {
        Problem::LastPermanentNode
    } else {
        return Ok(());
    };
    Err(Rejection::WrongState {
        kind: ObjectKind::Node,
        name: node.name.clone(),
        problem,
    })
}

impl State {
    /// True if the removal of `node` would lose nothing, and interrupt no operation.
    pub fn is_dispensable(&self, node: NodeId, online: &BTreeSet<NodeId>) -> bool {
        self.dependents_of_node(node, online).is_empty()
    }

    /// What only `node` has. If there is nothing: what neither the bucket nor an `online` node that stays has, and the
    /// operations that its removal would interrupt.
    pub fn dependents_of_node(&self, node: NodeId, online: &BTreeSet<NodeId>) -> Vec<Problem> {
        let stays = |other| {
            other != node
                && online.contains(&other)
                && self
                    .nodes
                    .get(&other)
                    .is_some_and(|other| !other.is_leaving())
        };

        let by = &Actor::cluster();
        let mut dependents = only_there(self, by, node);
        if dependents.is_empty() {
            let stranded = self
                .holdings_of(node)
                .filter(|object| self.is_stranded(*object, stays));
            dependents.extend(stranded.map(|object| match object {
                Holding::Image(id) => removal::dependent(&self.images[&id], by),
                Holding::Snapshot(id) => removal::dependent(&self.snapshots[&id], by),
            }));
            dependents.extend(
                operations_of(self, node)
                    .iter()
                    .map(|id| Problem::Dependent {
                        kind: ObjectKind::Operation,
                        name: id.to_string(),
                    }),
            );
        }
        dependents
    }
}

fn describe_unknown(object: Unknown) -> Problem {
    let (kind, id) = match object {
        Unknown::Vm(id) => (ObjectKind::Vm, id.to_string()),
        Unknown::Volume(id) => (ObjectKind::Volume, id.to_string()),
    };
    Problem::NotInBackup { kind, id }
}

/// Objects that would be lost with a node, each with its kind: its VMs, unless they are suspended and have a copy, and
/// the snapshots, images and volumes that only this node holds. After a restore, this includes what the state lacks.
fn only_there(state: &State, by: &Actor, node: NodeId) -> Vec<Problem> {
    let vms = state.vms.of(node);
    let vms =
        vms.filter(|vm| vm.power != Power::Suspended || vm.is_going_back || !survives(state, vm));
    let snapshots = snapshots_of(state, node).filter(|snapshot| !snapshot_survives(snapshot, node));
    let images = images_of(state, node).filter(|image| !image_survives(image, node));

    vms.map(|vm| removal::dependent(vm, by))
        .chain(snapshots.map(|snapshot| removal::dependent(snapshot, by)))
        .chain(images.map(|image| removal::dependent(image, by)))
        .chain(
            state
                .volumes_on(node)
                .map(|volume| removal::dependent(volume, by)),
        )
        .chain(state.unknown_on(node).map(describe_unknown))
        .collect()
}

/// True if a VM has a saved state from which it can resume without its node.
fn survives(state: &State, vm: &Vm) -> bool {
    if !state.has_feature(RESUME_ANYWHERE) {
        return false;
    }
    let Some(source) = state.own_source(vm) else {
        return false;
    };
    let mut images = source.spec.images().filter_map(|id| state.images.get(&id));
    source.content.is_some()
        && snapshot_survives(source, vm.node)
        && images.all(|image| image_survives(image, vm.node))
}

fn snapshot_survives(snapshot: &Snapshot, removed: NodeId) -> bool {
    snapshot.is_in_bucket || snapshot.nodes.iter().any(|node| *node != removed)
}

fn image_survives(image: &Image, removed: NodeId) -> bool {
    image.is_in_bucket || image.nodes.iter().any(|node| *node != removed)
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
    use_restore_points(state, now, node.id, &lost);
    use_fallbacks(state, now, node.id, &lost);
    let vms = give_up_vms(state, now, node.id);
    hand_over_vms(state, now, node.id, &lost);
    let snapshots = give_up_snapshots(state, now, node.id, &lost);
    let images = give_up_images(state, node.id);
    volume_location::give_up(state, node.id);
    forget(state, node.id);
    let removed = RemovedNode {
        name: node.name.clone(),
        removed_at: now,
        vms,
        snapshots,
        images,
    };
    record_removal(state, node.id, removed);
}

/// Makes room first, because the caller and the removed node have yet to read the new record.
fn record_removal(state: &mut State, node: NodeId, record: RemovedNode) {
    if state.has_feature(OLDEST_RECORDS)
        && state.removed.len() >= KEPT_REMOVED
        && let Some((&oldest, _)) = state.removed.iter().min_by_key(|(_, old)| old.removed_at)
    {
        state.removed.remove(&oldest);
    }

    state.removed.insert(node, Arc::new(record));
    while state.removed.len() > KEPT_REMOVED {
        state.removed.pop_first();
    }
}

/// The open operations that would end with `node`.
fn operations_of(state: &State, node: NodeId) -> Vec<OperationId> {
    state
        .operations
        .values()
        .filter(|operation| operation.state == OperationState::Open)
        .filter(|operation| operation.node == node || operation.to == Some(node))
        .map(|operation| operation.id)
        .collect()
}

fn fail_operations(state: &mut State, now: Millis, node: NodeId, reason: &str) {
    for id in operations_of(state, node) {
        // The outcome does not matter: the operation is open.
        let _failed = operation::fail_operation(state, now, id, reason, false);
    }
}

/// Whether a VM continues from its newest snapshot after the loss of its node. From an older state, its schedule would
/// soon delete the newer snapshots.
fn is_rescued(state: &State, vm: &Vm) -> bool {
    let is_saved = vm.power == Power::Suspended && survives(state, vm);
    (vm.ha != Ha::Off || vm.schedule.is_some()) && !is_saved && state.has_feature(RESCUES)
}

/// The snapshot from which a VM would continue without its node.
fn restore_point(state: &State, vm: &Vm) -> Option<SnapshotId> {
    is_rescued(state, vm)
        .then(|| state.restore_point(vm))?
        .map(|point| point.id)
}

/// Sets the VMs of `node` back to their restore points.
fn use_restore_points(state: &mut State, now: Millis, node: NodeId, lost: &str) {
    for vm in Vec::from_iter(state.vms.of(node).cloned()) {
        if let Some(point) = restore_point(state, &vm) {
            set_back(state, now, &vm, point, lost);
        }
    }
}

/// Like [`use_restore_points`], before all nodes are removed: only the bucket's copies count.
pub(crate) fn use_stored_points(state: &mut State, now: Millis) {
    for vm in Vec::from_iter(
        state
            .vms
            .values()
            .filter(|vm| is_rescued(state, vm))
            .cloned(),
    ) {
        let mut moments = ha::moments_of(state, &vm).into_iter();
        let stored = moments.find(|(snapshot, _)| state.is_whole_in_bucket(snapshot));
        if let Some(point) = stored.map(|(snapshot, _)| snapshot.id) {
            set_back(
                state,
                now,
                &vm,
                point,
                "the cluster was restored from its store",
            );
        }
    }
}

fn set_back(state: &mut State, now: Millis, vm: &Vm, point: SnapshotId, lost: &str) {
    // The reset makes the snapshot of another VM count as this one's own.
    let reset = past::reset_of(state, vm.id, point);
    state.vms.change(&vm.id, |vm| {
        vm.source = VmSource::Snapshot(point);
        vm.last_reset = reset;
    });
    roll_back(state, now, vm.id, vm.node, lost);
    removal::collect(state, now, vm.source.snapshot());
}

/// Sets the VMs whose latest suspension is lost with `node` back to the one before, if that has a copy.
fn use_fallbacks(state: &mut State, now: Millis, node: NodeId, lost: &str) {
    let doomed: Vec<_> = snapshots_of(state, node)
        .filter(|snapshot| !snapshot_survives(snapshot, node))
        .cloned()
        .collect();

    for latest in doomed {
        let Some(fallback) = fallback_for(state, &latest, node) else {
            continue;
        };

        state
            .vms
            .change(&latest.vm.vm, |vm| vm.source = VmSource::Snapshot(fallback));
        roll_back(state, now, latest.vm.vm, node, lost);
    }
}

fn fallback_for(state: &State, latest: &Snapshot, node: NodeId) -> Option<SnapshotId> {
    if !state.has_feature(SECOND_COPIES) || !suspensions::is_latest_suspension(state, latest.id) {
        return None;
    }

    let vm = state.vms.get(&latest.vm.vm)?;
    let may_run_elsewhere =
        vm.node != node && (vm.power != Power::Suspended || state.has_operation(vm.id));

    let earlier = state.earlier_suspension(latest)?;
    (!may_run_elsewhere && snapshot_survives(earlier, node)).then_some(earlier.id)
}

fn give_up_vms(state: &mut State, now: Millis, node: NodeId) -> BTreeMap<VmId, LostVm> {
    let mut given_up = BTreeMap::new();
    for vm in state
        .vms
        .of(node)
        .filter(|vm| !survives(state, vm) || relocation::successor(state, vm).is_none())
    {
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

/// Gives the remaining VMs of a node to other nodes, as suspended VMs.
fn hand_over_vms(state: &mut State, now: Millis, node: NodeId, lost: &str) {
    let vms: Vec<Arc<Vm>> = state.vms.of(node).cloned().collect();
    for vm in vms.iter().filter(|vm| vm.power != Power::Suspended) {
        roll_back(state, now, vm.id, node, lost);
    }

    for id in vms.iter().map(|vm| vm.id) {
        // The VM may have left with its group.
        if let Some(vm) = state.vms.get(&id).filter(|vm| vm.node == node).cloned()
            && let Some(successor) = relocation::successor(state, &vm)
        {
            relocation::relocate(state, now, &vm, successor);
        }
    }
}

/// Leaves a VM suspended in its source, after the loss of the node `from`.
fn roll_back(state: &mut State, now: Millis, id: VmId, from: NodeId, lost: &str) {
    let source = state
        .vms
        .get(&id)
        .and_then(|vm| state.own_source(vm))
        .cloned();
    let restored = source.as_ref().map(|source| Restored {
        from,
        snapshot: source.id,
        captured_at: source.created_at,
        heard_at: now,
        at: now,
    });

    let is_member = state.is_counted_member(id);
    let reset = source
        .as_ref()
        .and_then(|source| past::reset_of(state, id, source.id));
    state.vms.change(&id, |vm| {
        // The VM may have got other hardware or less memory since it was saved.
        if let Some(saved) = source.as_ref().map(|source| &source.spec) {
            vm.spec.set_size(saved.size());
            vm.spec.maxima = saved.maxima;
            vm.may_keep(saved.size());
        }
        if let Some(source) = &source {
            trails::go_back(vm, source);
            vm.last_reset = reset;
        }
        vm.rollbacks += u64::from(vm.spec.has_volumes() || is_member);

        vm.power = Power::Suspended;
        vm.phase = Phase::Suspended;
        vm.reported_boot = vm.boot;
        vm.reason = format!("{lost}: the VM is back in its last saved state that has a copy");
        vm.restored = restored;
        vm.last_capture = None;
        vm.next_start = None;
        vm.rests_from = None;
    });
    serving::defer_retention(state, now, id);
    serving::follow_power(state, now, id);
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
            && !snapshot_survives(found, node)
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
        if image.is_lost() {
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
    store::forget_node(state, node);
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
