//! Dependencies between objects, tombstones, and the deletion of snapshots.
//!
//! An object is deleted in this order: the state replaces it by a tombstone, its nodes delete their files and report
//! that, and the tombstone is removed.

use std::{collections::BTreeSet, fmt::Display, sync::Arc};

use super::{past, trails};
use crate::{
    features::RELEASED_COPIES,
    ids::{ImageId, NodeId, SnapshotId, VolumeId},
    kind::ObjectKind,
    model::{
        Life, Map, Millis, ObjectId, Operation, OperationKind, OperationState, Snapshot, State,
        Tombstone, Vm,
    },
    names,
    owners::{Actor, Owned},
    problem::Problem,
    response::{Outcome, Rejection, Response},
    version::SECOND,
};

/// Maximum number of dependents listed in a refusal.
const LISTED: usize = 20;

/// Objects that depend on a snapshot, each with its kind: VMs started from it, snapshots of those VMs, maps that fork
/// it, and operations that reset a VM to it.
pub fn dependents_of_snapshot(state: &State, by: &Actor, id: SnapshotId) -> Vec<Problem> {
    dependents(state, by, id, |_| true)
}

/// Like [`dependents_of_snapshot`], but includes only VMs for which `counts` is true.
fn dependents(
    state: &State,
    by: &Actor,
    id: SnapshotId,
    counts: impl Fn(&Vm) -> bool,
) -> Vec<Problem> {
    // Resized snapshots go with their template, so their dependents count in their place.
    let sources: Vec<_> = state
        .resized_of(id)
        .map(|resized| resized.id)
        .chain([id])
        .collect();
    let vms = sources
        .iter()
        .flat_map(|source| state.vms.made_from(*source))
        .filter(|vm| counts(vm));
    let snapshots = state.snapshots.values().filter(|snapshot| {
        !sources.contains(&snapshot.id)
            && !snapshot.is_kept_checkpoint()
            && snapshot
                .parent
                .is_some_and(|parent| sources.contains(&parent))
    });
    let resets = resets_to(state, id).map(|operation| {
        operation.is_seen_by(by).then(|| Problem::Dependent {
            kind: ObjectKind::Operation,
            name: operation.id.to_string(),
        })
    });
    let all = vms.map(|vm| label(vm, by));
    known(
        all.chain(snapshots.map(|snapshot| label(snapshot, by)))
            .chain(maps_of(state, id).map(|map| label(map, by)))
            .chain(resets),
    )
}

/// The object's kind and name as shown to `by`. `None` if this user may not see it.
fn label<T: Owned>(one: &Arc<T>, by: &Actor) -> Option<Problem> {
    let is_seen = one.ownership().is_seen_by(by);
    is_seen.then(|| dependent(one, by))
}

/// Names an object in a list of dependents.
pub(super) fn dependent<T: Owned>(one: &Arc<T>, by: &Actor) -> Problem {
    Problem::Dependent {
        kind: T::KIND,
        name: one.name_for(by),
    }
}

/// Keeps the visible labels and adds the number of hidden ones.
fn known(dependents: impl Iterator<Item = Option<Problem>>) -> Vec<Problem> {
    let mut known = Vec::new();
    let mut hidden = 0;
    for dependent in dependents {
        match dependent {
            Some(dependent) => known.push(dependent),
            None => hidden += 1,
        }
    }
    if hidden > 0 {
        known.push(Problem::HiddenDependents { count: hidden });
    }
    known
}

/// Open operations that reset a VM to the snapshot.
fn resets_to(state: &State, id: SnapshotId) -> impl Iterator<Item = &Arc<Operation>> + '_ {
    state.operations.values().filter(move |operation| {
        operation.kind == OperationKind::Reset
            && operation.snapshot == id
            && operation.state == OperationState::Open
    })
}

/// Running maps that fork the snapshot.
fn maps_of(state: &State, id: SnapshotId) -> impl Iterator<Item = &Arc<Map>> + '_ {
    let maps = state.maps.values();
    maps.filter(move |map| map.is_running() && map.snapshot == id)
}

/// VMs and snapshots that need an image or a layer, each with its kind.
pub fn dependents_of_image(state: &State, by: &Actor, id: ImageId) -> Vec<Problem> {
    let vms = state
        .vms
        .values()
        .filter(|vm| vm.spec.images().any(|image| image == id));
    let snapshots = state.snapshots.values();
    let snapshots = snapshots.filter(|snapshot| snapshot.spec.images().any(|image| image == id));
    let all = vms.map(|vm| label(vm, by));
    known(all.chain(snapshots.map(|snapshot| label(snapshot, by))))
}

/// The VMs that mount a volume, in any state.
pub(super) fn dependents_of_volume(state: &State, by: &Actor, id: VolumeId) -> Vec<Problem> {
    known(state.vms.mounting(id).map(|vm| label(vm, by)))
}

pub(super) fn refuse_dependents(
    kind: ObjectKind,
    name: &str,
    mut dependents: Vec<Problem>,
) -> Result<(), Rejection> {
    if dependents.is_empty() {
        return Ok(());
    }
    if dependents.len() > LISTED {
        let more = dependents.len() - LISTED;
        dependents.truncate(LISTED);
        dependents.push(Problem::MoreDependents { count: more });
    }
    Err(Rejection::InUse {
        kind,
        name: name.to_owned(),
        dependents,
    })
}

pub(super) fn id_taken(kind: ObjectKind, id: impl Display) -> Rejection {
    Rejection::WrongState {
        kind,
        name: id.to_string(),
        problem: Problem::IdTaken,
    }
}

/// Creates a tombstone for the nodes that hold files of an object.
pub(super) fn bury(
    state: &mut State,
    now: Millis,
    object: ObjectId,
    name: &str,
    nodes: &BTreeSet<NodeId>,
) {
    if !nodes.is_empty() {
        let tombstone = Tombstone {
            name: name.to_owned(),
            nodes: nodes.clone(),
            created_at: now,
        };
        state.tombstones.insert(object, tombstone);
    }
}

impl State {
    /// True for a checkpoint that lists leave out, because no other object refers to it.
    pub fn is_unlisted(&self, snapshot: &Snapshot) -> bool {
        snapshot.is_kept_checkpoint()
            && self.vms.made_from(snapshot.id).next().is_none()
            && !self.snapshots.has_children(snapshot.id)
    }
}

pub(super) fn has_dependents(state: &State, id: SnapshotId) -> bool {
    state.vms.made_from(id).next().is_some()
        || state.snapshots.has_children(id)
        || resets_to(state, id).next().is_some()
        || maps_of(state, id).next().is_some()
}

/// True while the operation that creates the snapshot is open.
pub(super) fn is_being_made(state: &State, snapshot: &Snapshot) -> bool {
    state
        .operations
        .get(&snapshot.operation)
        .is_some_and(|operation| operation.state == OperationState::Open)
}

/// Removes a snapshot regardless of its dependents.
pub(super) fn remove_snapshot(
    state: &mut State,
    now: Millis,
    id: SnapshotId,
) -> Option<Arc<Snapshot>> {
    let snapshot = state.snapshots.remove(&id)?;
    trails::bypass(state, &snapshot);
    past::bypass(state, &snapshot);
    bury(
        state,
        now,
        ObjectId::Snapshot(id),
        &snapshot.shown_name(),
        &snapshot.nodes,
    );
    Some(snapshot)
}

/// Deletes a snapshot that nothing keeps, then its ancestors in the same way. A snapshot is kept by a name, its VM
/// or a limited lifetime if it is ready, and in any case by an open operation that creates it and by its dependents.
pub(super) fn collect(state: &mut State, now: Millis, from: Option<SnapshotId>) {
    let mut next = from;
    while let Some(id) = next {
        let Some(snapshot) = state.snapshots.get(&id) else {
            return;
        };
        let is_kept = snapshot.is_named()
            || snapshot.is_scheduled
            || snapshot.is_kept_checkpoint()
            || snapshot.life != Life::Unbounded;
        let is_retained = is_kept && snapshot.content.is_some();
        if is_retained || is_being_made(state, snapshot) || has_dependents(state, id) {
            return;
        }
        next = remove_snapshot(state, now, id).and_then(|snapshot| snapshot.parent);
    }
}

/// Lets the resized snapshots of a template end with their last dependent.
pub(super) fn release_resized(state: &mut State, now: Millis, template: SnapshotId) {
    if !state.snapshots.has_children(template) {
        return;
    }

    let all: Vec<_> = state
        .resized_of(template)
        .map(|resized| resized.id)
        .collect();
    release_derived(state, now, all);
}

/// Turns resized snapshots into ordinary ones without a name.
pub(super) fn release_derived(state: &mut State, now: Millis, all: Vec<SnapshotId>) {
    for id in all {
        if let Some(resized) = state.snapshots.get_mut(&id).map(Arc::make_mut) {
            resized.template.is_resized = false;
            resized.life = Life::Unbounded;
        }
        collect(state, now, Some(id));
    }
}

pub(super) fn delete_snapshot(
    state: &mut State,
    by: &Actor,
    now: Millis,
    snapshot: &str,
) -> Outcome {
    let snapshot = Arc::clone(names::snapshot(state, by, snapshot)?);
    snapshot.check_ruled_by(by)?;
    let name = snapshot.shown_name();
    if is_being_made(state, &snapshot) {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Snapshot,
            name,
            problem: Problem::SnapshotBeingMade {
                operation: snapshot.operation,
            },
        });
    }
    // A VM that was reset to a snapshot of its own needs it until the VM boots or is reset again. That alone does not
    // prevent the deletion: the snapshot loses its name and is deleted once the VM no longer needs it.
    let others = dependents(state, by, snapshot.id, |vm| {
        state.version < SECOND || vm.id != snapshot.vm.vm
    });
    refuse_dependents(ObjectKind::Snapshot, &name, others)?;

    let releases_copies = state.has_feature(RELEASED_COPIES);
    if let Some(kept) = state.snapshots.get_mut(&snapshot.id) {
        let kept = Arc::make_mut(kept);
        kept.clear_names();
        kept.release_from_vm();
        kept.life = Life::Unbounded;
        kept.warm = 0;
        kept.replicas = 0;
        if releases_copies {
            kept.copies.clear();
        }
    }
    release_resized(state, now, snapshot.id);
    collect(state, now, Some(snapshot.id));
    Ok(Response::DeletedSnapshot(snapshot.id))
}

/// Never refused: the snapshot may be gone.
pub(super) fn lost_snapshot(
    state: &mut State,
    now: Millis,
    id: SnapshotId,
    node: NodeId,
    reason: &str,
) -> Outcome {
    if let Some(snapshot) = state.snapshots.get_mut(&id)
        && snapshot.nodes.contains(&node)
    {
        let snapshot = Arc::make_mut(snapshot);
        snapshot.nodes.remove(&node);
        reason.clone_into(&mut snapshot.lost);
        if snapshot.is_lost() {
            collect(state, now, Some(id));
        }
    }
    Ok(Response::Done)
}

/// Never refused: the objects may be gone.
pub(super) fn purged(state: &mut State, node: NodeId, objects: &[ObjectId]) -> Outcome {
    for object in objects {
        if let Some(tombstone) = state.tombstones.get_mut(object) {
            tombstone.nodes.remove(&node);
            if tombstone.nodes.is_empty() {
                state.tombstones.remove(object);
            }
        }
    }
    Ok(Response::Done)
}
