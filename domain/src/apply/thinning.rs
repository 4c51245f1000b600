//! Chooses and deletes checkpoints: for the limits of a VM and of the cluster, and for [others](super::yielding) that need
//! their room. The distance between those that stay grows with their age.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    iter,
    sync::Arc,
};

use super::{fields::invalid, removal};
use crate::{
    features::{RELEASE_0_8, YIELDING_CHECKPOINTS},
    history::Line,
    ids::{NodeId, SnapshotId, VmId},
    limits::MAX_CHECKPOINTS,
    model::{CheckpointLimits, Millis, Snapshot, State, Trail, Vm},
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
/// An undo that has not reset its VM this long after it has saved the state was abandoned.
const UNDO_TIME: Millis = 3_600_000;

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

/// Deletes checkpoints until the VM and the cluster are within their limits.
pub(super) fn thin(state: &mut State, now: Millis, id: VmId) {
    while let Some(vm) = state.vms.get(&id)
        && has_too_many(state, vm)
    {
        let needed = needed_by_undos(state, now, vm);
        let victims = choose(state, vm, |one| !needed.contains(&one.id));
        if victims.is_empty() {
            break;
        }
        release(state, now, &victims);
    }

    thin_largest(state, now, &Scope::default(), |state| {
        state.snapshots.usage().checkpoints <= MAX_CHECKPOINTS
    });
}

/// Says whose checkpoints make room. The default includes all.
#[derive(Default)]
pub(super) struct Scope<'a> {
    pub owner: Option<&'a str>,
    pub node: Option<NodeId>,
    pub except: Option<SnapshotId>,
}

impl Scope<'_> {
    /// The VMs that keep more than their newest checkpoints, each after their number.
    fn vms(&self, state: &State) -> Vec<(i64, VmId)> {
        let usage = state.snapshots.usage();
        let all = usage.checkpoints_by_vm(self.owner);
        all.filter(|(count, _)| {
            *count > MIN_COUNT.into() && state.has_feature(YIELDING_CHECKPOINTS)
        })
        .collect()
    }

    /// Returns a test for the checkpoints of `vm` that nothing needs, so that thinning them makes room.
    fn is_unneeded(&self, state: &State, now: Millis, vm: &Vm) -> impl Fn(&Snapshot) -> bool {
        let mut needed = needed_by_undos(state, now, vm);
        needed.extend(self.except);
        let node = self.node;
        move |one| {
            node.is_none_or(|node| one.nodes.contains(&node))
                && !needed.contains(&one.id)
                && !removal::is_being_made(state, one)
                && !removal::has_dependents(state, one.id)
        }
    }

    /// All checkpoints that [`thin_largest`] could delete.
    pub fn spare(&self, state: &State, now: Millis) -> BTreeSet<SnapshotId> {
        let mut spare = BTreeSet::new();
        for vm in self
            .vms(state)
            .iter()
            .filter_map(|(_, id)| state.vms.get(id))
        {
            let is_unneeded = self.is_unneeded(state, now, vm);
            let older = by_age(state, vm).into_iter().skip(MIN_COUNT as usize);
            spare.extend(
                older
                    .filter(|one| is_unneeded(one.snapshot))
                    .map(|one| one.snapshot.id),
            );
        }
        spare
    }
}

/// Thins the VM with the most checkpoints, round by round, until `is_enough` or none is spare.
pub(super) fn thin_largest(
    state: &mut State,
    now: Millis,
    scope: &Scope<'_>,
    mut is_enough: impl FnMut(&State) -> bool,
) {
    if is_enough(state) {
        return;
    }

    let mut vms = BinaryHeap::from(scope.vms(state));
    while let Some((count, id)) = vms.pop() {
        let Some(vm) = state.vms.get(&id) else {
            continue;
        };
        let victims = choose(state, vm, scope.is_unneeded(state, now, vm));
        if victims.is_empty() {
            continue;
        }

        release(state, now, &victims);
        if is_enough(state) {
            return;
        }
        vms.push((count - victims.len() as i64, id));
    }
}

/// Deletes a VM's second newest checkpoint, which a new one is about to make the third. Returns `false` if it must stay.
pub(super) fn release_second_newest(state: &mut State, now: Millis, id: VmId) -> bool {
    let vm = &state.vms[&id];
    let second = by_age(state, vm).get(1).map(|one| one.snapshot);
    let victim = second
        .filter(|one| Scope::default().is_unneeded(state, now, vm)(one))
        .map(|one| one.id);
    release(state, now, victim.as_slice());
    victim.is_some()
}

/// The checkpoints that a redo or an undo in progress needs. Only the newest attempt at an undo can still succeed.
fn needed_by_undos(state: &State, now: Millis, vm: &Vm) -> BTreeSet<SnapshotId> {
    let mut needed = BTreeSet::from_iter(vm.trail.as_ref().and_then(|trail| trail.undone));
    if !state.has_feature(YIELDING_CHECKPOINTS) {
        return needed;
    }

    if state.has_feature(RELEASE_0_8) {
        // The state that the last undo or redo has left may have work that was no step.
        let saved =
            kept(state, vm.id).filter(|one| one.step().is_none() && one.boot != Some(vm.boot));
        needed.extend(
            saved
                .max_by_key(|one| (one.created_at, one.id))
                .map(|one| one.id),
        );

        // After a redo, these are the VM's newest checkpoints again.
        let redo_target =
            |trail: &Option<Arc<Trail>>| Some(&**state.snapshots.get(&trail.as_ref()?.undone?)?);
        for saved in iter::successors(redo_target(&vm.trail), |one| redo_target(&one.trail)) {
            let line = iter::successors(Some(saved), |one| {
                Some(state.snapshots.get(&one.trail.as_ref()?.previous?)?)
            });
            let steps = line.filter(|one| one.step().is_some());
            needed.extend(steps.take(MIN_COUNT as usize).map(|one| one.id));
        }
    }

    // The reset at the end of an undo begins the VM's next boot.
    let saved = kept(state, vm.id).filter(|one| one.step().is_none() && one.boot == Some(vm.boot));
    if let Some(saved) = saved.max_by_key(|one| (one.created_at, one.id))
        && now < saved.created_at.saturating_add(UNDO_TIME)
    {
        needed.insert(saved.id);
        needed.extend(saved.checkpoint.as_ref().and_then(|own| own.undo_target));
    }
    needed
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
    // Otherwise each look at the totals would count the changes of all earlier rounds again.
    state.snapshots.reindex();
}

fn kept(state: &State, vm: VmId) -> impl Iterator<Item = &Snapshot> {
    let captured = state.snapshots.captured_from(vm).map(|one| &**one);
    captured.filter(|one| one.is_kept_checkpoint())
}

fn has_too_many(state: &State, vm: &Vm) -> bool {
    let count = kept(state, vm.id).count();
    // A VM without checkpoints still keeps the states that undos have left.
    let limits = vm.spec.checkpoints.or_standard();
    // Unless checkpoints yield on demand, the next step, a suspension or a move needs a free place.
    let fills_quota = || {
        !state.has_feature(YIELDING_CHECKPOINTS)
            && state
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
fn choose(state: &State, vm: &Vm, may_go: impl Fn(&Snapshot) -> bool) -> Vec<SnapshotId> {
    let mut ranked = by_age(state, vm);
    let mut allowed: Vec<_> = ranked.iter().map(|one| may_go(one.snapshot)).collect();

    let mut victims = Vec::new();
    for _ in 0..ranked.len().div_ceil(ROUND_DIVISOR) {
        let eligible = (MIN_COUNT as usize..ranked.len()).filter(|index| allowed[*index]);
        if let Some(index) = eligible.min_by_key(|index| worth(&ranked, *index)) {
            allowed.remove(index);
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
