//! Keeps the [trails](Trail) of a VM and its snapshots in step with captures, resets and deletions.
//!
//! A snapshot keeps its parent alive, so checkpoints that were each other's parents could never be thinned out. Their parent
//! is therefore the VM's origin, and their order is in a separate link, the trail, which keeps nothing alive. A capture copies
//! the VM's trail into the snapshot, and a checkpoint then becomes the end of the VM's trail:
//!
//! ```text
//! three steps       origin <- A <- B <- C <- VM            C is VM~0, and A is VM~2
//!
//! undo 2            origin <- A <- B <- C <- S             S is the state that the undo has left
//!                             ^------------- VM            undone: S
//!
//! redo              origin <- A <- B <- C <- VM            the VM takes the trail of S, which is no step itself
//!
//! B is thinned out  origin <- A <-(gap: B)- C <- VM        A is still VM~2
//! ```
//!
//! A step after the undo would branch off at A. B and C then belong to no line of the VM, and are the first to be thinned
//! out. A deleted checkpoint leaves a gap in every trail that ended at it, so the numbers that users have read stay right.

use std::sync::Arc;

use crate::{
    features::{RELEASE_0_8, RUNNING_STEPS},
    history::{self, THINNED},
    ids::{SnapshotId, VmId},
    model::{Snapshot, State, Trail, Undo, Vm},
};

/// Changes a VM's trail. A VM without one first gets one that leads to its latest snapshot.
pub(super) fn change(state: &mut State, id: VmId, change: impl FnOnce(&mut Trail)) {
    let Some(vm) = state.vms.get(&id) else { return };
    let mut trail = vm.trail.clone().unwrap_or_else(|| {
        Arc::new(Trail {
            lacks_start: vm.spec.checkpoints.is_on() && state.has_feature(RUNNING_STEPS),
            ..Trail::to(history::latest(state, vm))
        })
    });
    change(Arc::make_mut(&mut trail));
    state.vms.change(&id, |vm| vm.trail = Some(trail));
}

/// The trail of a snapshot that is taken of `vm` now.
pub(super) fn of_capture(state: &State, vm: &Vm) -> Option<Arc<Trail>> {
    let mut trail = vm.trail.clone()?;
    if !trail.running.is_empty() {
        Arc::make_mut(&mut trail).shorten_running();
    }
    // The snapshot's own setting cannot tell this later, because users change it for its forks.
    if !vm.spec.checkpoints.is_on() && state.has_feature(RUNNING_STEPS) {
        Arc::make_mut(&mut trail).lacks_start = true;
    }
    Some(trail)
}

/// Records that a VM has changed without a step: by a boot, or while its checkpoints were off.
pub(super) fn note_unlisted_change(state: &mut State, id: VmId) {
    let has_trail = state.vms.get(&id).is_some_and(|vm| vm.trail.is_some());
    if has_trail && state.has_feature(RUNNING_STEPS) {
        change(state, id, |trail| trail.lacks_start = true);
    }
}

/// Makes `snapshot` the latest in the history of a VM that has a trail.
pub(super) fn lead_to(vm: &mut Vm, snapshot: SnapshotId) {
    if let Some(trail) = &mut vm.trail {
        *trail = Arc::new(Trail {
            undone: trail.undone,
            running: trail.running.clone(),
            steps_begun: trail.steps_begun,
            ..Trail::to(Some(snapshot))
        });
    }
}

/// Records a snapshot that a user or a schedule takes. While checkpoints are off, these count as the VM's steps.
pub(super) fn note_snapshot(state: &mut State, vm: &Vm, snapshot: SnapshotId) {
    if vm.spec.checkpoints.is_on() {
        return;
    }

    // Without a trail, the snapshot would leave the history at the VM's next boot, move or resume.
    if state.has_feature(RUNNING_STEPS) {
        change(state, vm.id, |_| {});
    }
    if state.vms.get(&vm.id).is_some_and(|vm| vm.trail.is_some()) {
        state.vms.change(&vm.id, |vm| lead_to(vm, snapshot));
    }
}

/// Records that a VM was set back to `snapshot`.
pub(super) fn go_back(vm: &mut Vm, snapshot: &Snapshot) {
    let is_own = snapshot.vm.vm == vm.id;
    if is_own && snapshot.checkpoint.is_some() && snapshot.step().is_none() {
        // The state that an undo has left is no step itself.
        vm.trail.clone_from(&snapshot.trail);
        return;
    }

    // The programs that ran in the snapshot continue, and no others. Those of another VM were not steps of this one.
    lead_to(vm, snapshot.id);
    if let Some(trail) = vm.trail.as_mut().map(Arc::make_mut) {
        let then = snapshot.trail.as_ref().filter(|_| is_own);
        trail.running = then.map(|then| then.running.clone()).unwrap_or_default();
        trail
            .running
            .iter_mut()
            .for_each(|step| step.is_overlapped = true);
    }
}

/// Sets the target of the next redo. After a redo, that is what the undo before has left, unless steps have followed it.
pub(super) fn note_undo(state: &mut State, id: VmId, undo: Undo) {
    let Some(trail) = state.vms.get(&id).and_then(|vm| vm.trail.as_ref()) else {
        return;
    };
    let has_no_later_step = |saved: &SnapshotId| {
        let then = state
            .snapshots
            .get(saved)
            .and_then(|saved| saved.trail.as_ref());
        then.is_some_and(|then| then.steps_begun == trail.steps_begun)
    };

    // This redo has taken back the steps since the undo, so the next redo must return to them.
    if undo.is_redo && undo.steps_begun > trail.steps_begun && state.has_feature(RELEASE_0_8) {
        return change(state, id, |trail| {
            trail.undone = undo.saved;
            trail.steps_begun = undo.steps_begun;
        });
    }

    let undone = if undo.is_redo {
        trail.undone.filter(has_no_later_step)
    } else {
        undo.saved
    };
    change(state, id, |trail| trail.undone = undone);
}

/// Leads the trails that ended at a deleted snapshot past it. Those of other VMs cannot end there: they end at a snapshot
/// on which their VM depends.
pub(super) fn bypass(state: &mut State, deleted: &Snapshot) {
    let mut rest = history::trail_of(state, deleted);
    debug_assert_ne!(
        rest.previous,
        Some(deleted.id),
        "a trail leads to an earlier snapshot"
    );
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
