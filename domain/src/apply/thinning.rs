//! Keeps a VM's checkpoints within their limits. The distance between those that stay grows with their age.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use super::{fields::invalid, removal};
use crate::{
    history::Line,
    ids::{SnapshotId, VmId},
    model::{CheckpointLimits, Millis, Snapshot, State, Vm},
    owners::Actor,
    problem::Problem,
    quotas::Usage,
    response::Rejection,
    space::bytes_of,
};

/// This many checkpoints stay at any cost, so that the last step can be undone.
const MIN_COUNT: u32 = 2;
const MAX_COUNT: u32 = 2000;
/// One round deletes this fraction of the checkpoints. Each round makes their nodes search for unused files.
const ROUND_DIVISOR: usize = 8;

pub(super) fn check(limits: CheckpointLimits) -> Result<(), Rejection> {
    if limits.is_on() && !(MIN_COUNT..=MAX_COUNT).contains(&limits.count) {
        let problem = Problem::OutOfRange {
            min: MIN_COUNT,
            max: MAX_COUNT,
        };
        return Err(invalid("checkpoints.keep", problem));
    }
    Ok(())
}

/// Deletes checkpoints until the VM is within its limits.
pub(super) fn thin(state: &mut State, now: Millis, id: VmId) {
    while let Some(vm) = state.vms.get(&id)
        && has_too_many(state, vm)
    {
        let victims = choose(state, vm);
        if victims.is_empty() {
            return;
        }
        release(state, now, &victims);
    }
}

/// Deletes all checkpoints of a VM that nothing else keeps.
pub(super) fn release_all(state: &mut State, now: Millis, vm: VmId) {
    let all: Vec<_> = kept(state, vm).map(|one| one.id).collect();
    release(state, now, &all);
}

fn release(state: &mut State, now: Millis, checkpoints: &[SnapshotId]) {
    for id in checkpoints {
        if let Some(snapshot) = state.snapshots.get_mut(id) {
            Arc::make_mut(snapshot).release_from_vm();
        }
        removal::collect(state, now, Some(*id));
    }
}

fn kept(state: &State, vm: VmId) -> impl Iterator<Item = &Snapshot> {
    let captured = state.snapshots.captured_from(vm).map(|one| &**one);
    captured.filter(|one| one.is_kept_checkpoint())
}

fn has_too_many(state: &State, vm: &Vm) -> bool {
    let count = kept(state, vm.id).count();
    // A VM without checkpoints still keeps the states that undos have left.
    let limits = Some(vm.spec.checkpoints)
        .filter(|limits| limits.is_on())
        .unwrap_or(CheckpointLimits::STANDARD);
    // The next step, a suspension or a move needs another snapshot.
    let fills_quota = || {
        state
            .check_quota(&vm.ownership.owner, Usage::of_snapshot())
            .is_err()
    };

    count > MIN_COUNT as usize
        && (count > limits.count as usize
            || state.checkpoint_bytes(vm.id) > limits.bytes
            || fills_quota())
}

/// A checkpoint that could be deleted.
struct Ranked<'a> {
    snapshot: &'a Snapshot,
    /// Its age in steps.
    back: u64,
}

/// Chooses the checkpoints that one round deletes.
fn choose(state: &State, vm: &Vm) -> Vec<SnapshotId> {
    let undone = vm.trail.as_ref().and_then(|trail| trail.undone);
    let mut ranked = by_age(state, vm);

    let mut victims = Vec::new();
    for _ in 0..ranked.len().div_ceil(ROUND_DIVISOR) {
        let eligible = (MIN_COUNT as usize..ranked.len())
            .filter(|index| Some(ranked[*index].snapshot.id) != undone);
        if let Some(index) = eligible.min_by_key(|index| worth(&ranked, *index)) {
            victims.push(ranked.remove(index).snapshot.id);
        }
    }
    victims
}

/// A VM's checkpoints, newest first. Those of undone steps count as older than all others.
fn by_age<'a>(state: &'a State, vm: &'a Vm) -> Vec<Ranked<'a>> {
    let line = Line::of_vm(state, &Actor::cluster(), vm);
    let ages: BTreeMap<_, _> = line.snapshots().map(|(back, one)| (one.id, back)).collect();

    let mut ranked: Vec<_> = kept(state, vm.id)
        .map(|snapshot| Ranked {
            snapshot,
            back: ages.get(&snapshot.id).map_or(u32::MAX, |back| *back).into(),
        })
        .collect();
    ranked.sort_by_key(|one| (one.back, Reverse(one.snapshot.created_at)));
    ranked
}

/// Rates a checkpoint by the gap that it would leave, relative to its age. Of equal ones, the older is worth less.
fn worth(ranked: &[Ranked<'_>], index: usize) -> (u64, Reverse<usize>) {
    let Ranked { snapshot, back } = ranked[index];
    let older = ranked
        .get(index + 1)
        .map_or(u32::MAX.into(), |older| older.back);
    let gap = if snapshot.content.is_some() && snapshot.is_lost() {
        0
    } else {
        older - ranked[index - 1].back
    };
    ((gap << 24) / back, Reverse(index))
}

impl State {
    /// The disk space that counts against [`CheckpointLimits::bytes`].
    pub fn checkpoint_bytes(&self, vm: VmId) -> u64 {
        let newest = kept(self, vm)
            .filter(|one| !one.is_lost())
            .max_by_key(|one| one.created_at);
        let origin = newest
            .and_then(|newest| self.snapshots.get(&newest.parent?))
            .map(|origin| &**origin);
        bytes_of(kept(self, vm).chain(origin))
            .saturating_sub(bytes_of(newest.into_iter().chain(origin)))
    }
}
