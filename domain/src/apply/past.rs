//! Tells a VM's past from the snapshots that its resets have discarded, so that a recovery does not bring those back.
//!
//! A VM and each of its snapshots remember the [`LastReset`] before them. A reset discards all that was captured between
//! its target and itself. The target remembers the reset before that, and so on:
//!
//! ```text
//! captures     A   B   C   reset to B   D   E   reset to D   F
//! the past     A   B                    D                    F
//! ```

use std::{cmp::Reverse, iter::successors, sync::Arc};

use crate::{
    features::{RELEASE_0_8, RESCUES},
    ids::{SnapshotId, VmId},
    model::{LastReset, Snapshot, State, Vm},
};

/// The value of [`Vm::last_reset`] for a VM that goes back to a snapshot now.
pub(super) fn reset_of(state: &State, id: VmId, to: SnapshotId) -> Option<LastReset> {
    let boot = state.vms.get(&id)?.boot;
    state.has_feature(RESCUES).then_some(LastReset { boot, to })
}

/// The VM's past, newest first. In the log entries of older releases, its discarded snapshots follow.
pub(super) fn best_first<'a>(state: &'a State, vm: &Vm) -> Vec<&'a Arc<Snapshot>> {
    let time = |one: &Snapshot| Reverse((one.created_at, one.id));
    let (past, mut discarded) = divide(state, vm);
    if state.has_feature(RELEASE_0_8) {
        discarded.clear();
    }

    let mut ranked = Vec::from_iter(past.iter().map(|&one| ((false, time(one), false), one)));
    ranked.extend(discarded.into_iter().map(|one| {
        // An undo takes back steps, so a snapshot from before the first of them is the next best to the undo's target.
        match past
            .iter()
            .find(|checkpoint| has_same_steps(one, checkpoint))
        {
            Some(checkpoint) => ((false, time(checkpoint), true), one),
            None => ((true, time(one), false), one),
        }
    }));
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, one)| one).collect()
}

/// Divides a VM's snapshots into its past and the discarded ones. The past includes those of other VMs that it was reset to.
fn divide<'a>(state: &'a State, vm: &Vm) -> (Vec<&'a Arc<Snapshot>>, Vec<&'a Arc<Snapshot>>) {
    let (mut past, mut discarded) = (Vec::new(), Vec::new());
    let own = Vec::from_iter(state.snapshots.captured_from(vm.id));
    let mut resets = Vec::from_iter(vm.last_reset);
    let mut reset = vm.last_reset;

    for one in own.into_iter().rev() {
        if reset.is_some_and(|reset| discards(state, reset, one)) {
            discarded.push(one);
        } else {
            past.push(one);
            reset = one.last_reset;
            resets.extend(reset);
        }
    }

    resets.dedup();
    let targets = resets.iter().filter_map(|one| state.snapshots.get(&one.to));
    past.extend(targets.filter(|target| target.vm.vm != vm.id));
    (past, discarded)
}

fn discards(state: &State, reset: LastReset, one: &Snapshot) -> bool {
    if one.boot > Some(reset.boot) {
        return false;
    }
    let Some(target) = state.snapshots.get(&reset.to) else {
        // `bypass` has found no earlier state of this VM, or the target was another VM's and may have had any origin.
        return state.has_feature(RELEASE_0_8) || one.id > reset.to;
    };

    // The target may be of a fork, which shares the VM's past only up to its origin.
    let mut ancestors = successors(Some(target), |later| state.snapshots.get(&later.parent?));
    let shared = ancestors.find(|ancestor| ancestor.vm.vm == one.vm.vm);
    shared.is_none_or(|shared| one.id > shared.id)
}

/// True if `one` was taken after a checkpoint, and before the next step began.
fn has_same_steps(one: &Snapshot, checkpoint: &Snapshot) -> bool {
    let follows = one.trail.as_ref().is_some_and(|trail| {
        trail.previous == Some(checkpoint.id)
            && trail.gaps.is_empty()
            && trail.unlisted == 0
            && trail.running.iter().all(|step| step.is_overlapped)
            && !trail.lacks_start
    });
    follows && one.checkpoint.is_none() && checkpoint.checkpoint.is_some()
}

/// Lets the resets that led to a deleted snapshot lead to the state before it. The reset that the snapshot remembered
/// would be forgotten otherwise.
pub(super) fn bypass(state: &mut State, deleted: &Snapshot) {
    let vm = deleted.vm.vm;
    let earlier_reset = deleted.last_reset;
    let was_reset = state.vms.get(&vm).is_some_and(|vm| vm.last_reset.is_some());
    if earlier_reset.is_none() && !(was_reset && state.has_feature(RELEASE_0_8)) {
        return;
    }

    let since_then = state.snapshots.captured_from(vm).filter(|one| {
        one.id < deleted.id && earlier_reset.is_none_or(|reset| one.boot > Some(reset.boot))
    });
    let before = since_then.last().map(|one| one.id);
    let Some(to) = before.or(earlier_reset.map(|reset| reset.to)) else {
        return;
    };
    let redirected = |reset: Option<LastReset>| {
        let reset = reset.filter(|reset| reset.to == deleted.id)?;
        Some(LastReset { to, ..reset })
    };

    if let Some(reset) = redirected(state.vms.get(&vm).and_then(|vm| vm.last_reset)) {
        state.vms.change(&vm, |vm| vm.last_reset = Some(reset));
    }
    let own = state.snapshots.captured_from(vm);
    let later = own.filter_map(|one| Some((one.id, redirected(one.last_reset)?)));
    for (id, reset) in Vec::from_iter(later) {
        if let Some(snapshot) = state.snapshots.get_mut(&id) {
            Arc::make_mut(snapshot).last_reset = Some(reset);
        }
    }
}
