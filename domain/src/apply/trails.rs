//! Keeps the [trails](Trail) of a VM and its snapshots in step with captures, resets and deletions.

use std::sync::Arc;

use crate::{
    history::{self, THINNED},
    ids::{SnapshotId, VmId},
    model::{Snapshot, State, Trail, Vm},
};

/// Changes a VM's trail. A VM without one first gets one that leads to its latest snapshot.
pub(super) fn change(state: &mut State, id: VmId, change: impl FnOnce(&mut Trail)) {
    let latest = state.vms.get(&id).and_then(|vm| history::latest(state, vm));
    state.vms.change(&id, |vm| {
        let trail = vm.trail.get_or_insert_with(|| Trail::to(latest).into());
        change(Arc::make_mut(trail));
    });
}

/// Makes `snapshot` the latest in the history of a VM that has a trail.
pub(super) fn lead_to(vm: &mut Vm, snapshot: SnapshotId) {
    if let Some(trail) = &mut vm.trail {
        *trail = Arc::new(Trail {
            undone: trail.undone,
            ..Trail::to(Some(snapshot))
        });
    }
}

/// Records a snapshot that a user or a schedule takes. While checkpoints are off, these count as the VM's steps.
pub(super) fn note_snapshot(state: &mut State, vm: &Vm, snapshot: SnapshotId) {
    if vm.trail.is_some() && !vm.spec.checkpoints.is_on() {
        state.vms.change(&vm.id, |vm| lead_to(vm, snapshot));
    }
}

/// Records that a VM was set back to `snapshot`.
pub(super) fn go_back(vm: &mut Vm, snapshot: &Snapshot) {
    let is_redo =
        snapshot.vm.vm == vm.id && snapshot.checkpoint.is_some() && snapshot.step().is_none();
    if is_redo {
        vm.trail.clone_from(&snapshot.trail);
    } else {
        lead_to(vm, snapshot.id);
    }
}

/// Leads the trails that ended at a deleted snapshot past it. Those of other VMs cannot end there: they end at a snapshot
/// on which their VM depends.
pub(super) fn bypass(state: &mut State, deleted: &Snapshot) {
    let mut rest = history::trail_of(state, deleted);
    if let Some(step) = deleted.step() {
        let reason = if deleted.lost.is_empty() {
            THINNED
        } else {
            &deleted.lost
        };
        rest.add_gap(step.clone(), reason);
    }

    let vm = deleted.vm.vm;
    if state
        .vms
        .get(&vm)
        .is_some_and(|vm| ends_at(vm.trail.as_deref(), deleted))
    {
        change(state, vm, |trail| trail.join(&rest));
    }

    let later = state
        .snapshots
        .captured_from(vm)
        .filter(|one| ends_at(one.trail.as_deref(), deleted));
    for id in Vec::from_iter(later.map(|one| one.id)) {
        if let Some(snapshot) = state.snapshots.get_mut(&id)
            && let Some(trail) = &mut Arc::make_mut(snapshot).trail
        {
            Arc::make_mut(trail).join(&rest);
        }
    }
}

fn ends_at(trail: Option<&Trail>, snapshot: &Snapshot) -> bool {
    trail.is_some_and(|trail| trail.previous == Some(snapshot.id))
}
