//! Scheduled snapshots: when they are taken, how many are kept, and when older ones are deleted.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    capture,
    fields::invalid,
    new_operation::{self, NewOperation},
    preconditions::{self, check_capturable},
    removal, replicas, trails, yielding,
};
use crate::{
    command::{Candidate, Holding, TakeScheduled},
    features::{RELEASE_0_8, RESCUES},
    history::Line,
    ids::{NodeId, SnapshotId, VmId},
    model::{CaptureMode, Ha, Millis, OperationState, Phase, Schedule, Snapshot, State, Vm},
    names,
    owners::Actor,
    problem::Problem,
    response::{Outcome, Rejection},
};

/// Permitted intervals between snapshots of a VM, in milliseconds.
const EVERY: std::ops::RangeInclusive<Millis> = 10_000..=366 * 24 * 3_600_000;
/// Permitted numbers of snapshots to keep.
const KEEP: std::ops::RangeInclusive<u32> = 1..=100;
/// The schedule that high availability brings to a VM without one.
const FOR_RESTORE: Schedule = Schedule {
    every: 60_000,
    keep: 3,
    replicas: 2,
};

/// Refuses an invalid schedule, or one whose copies cannot be placed now.
pub(super) fn check(
    state: &State,
    schedule: &Schedule,
    node: NodeId,
    candidates: &[Candidate],
) -> Result<(), Rejection> {
    if !EVERY.contains(&schedule.every) {
        return Err(invalid("snapshots.every", Problem::BadInterval));
    }
    if !KEEP.contains(&schedule.keep) {
        return Err(invalid(
            "snapshots.keep",
            Problem::OutOfRange {
                min: *KEEP.start(),
                max: *KEEP.end(),
            },
        ));
    }
    if schedule.replicas == 0 && state.has_feature(RELEASE_0_8) {
        return Ok(());
    }
    replicas::of_capture(state, node, schedule.replicas, candidates).map(drop)
}

/// Sets or removes a VM's schedule. The schedule must have passed [`check`].
pub(super) fn set(state: &mut State, now: Millis, vm: VmId, schedule: Option<Schedule>) {
    state.vms.change(&vm, |vm| {
        vm.next_snapshot = match (vm.schedule, schedule) {
            (Some(_), Some(new)) => vm.next_snapshot.min(now.saturating_add(new.every)),
            _ => now,
        };
        vm.schedule = schedule;
        // The snapshots of a schedule that has ended stay what they were.
        vm.has_implied_schedule &= schedule.is_none();
    });
    prune(state, now, vm);
}

/// Gives a VM with high availability a schedule whose snapshots reach another node. This needs no second node yet: the
/// leader places the copies when there is one.
pub(super) fn provide_for_restore(state: &mut State, now: Millis, id: VmId) {
    let Some(vm) = state.vms.get(&id).filter(|vm| vm.ha != Ha::Off) else {
        return;
    };
    let mut schedule = vm.schedule.unwrap_or(FOR_RESTORE);
    schedule.replicas = schedule.replicas.max(FOR_RESTORE.replicas);

    if vm.schedule != Some(schedule) && state.has_feature(RELEASE_0_8) {
        state.vms.change(&id, |vm| {
            vm.has_implied_schedule |= vm.schedule.is_none();
            vm.schedule = Some(schedule);
            // The earlier snapshots have one copy, and the next one may be hours away.
            vm.next_snapshot = now;
        });
    }
}

pub(super) fn take(state: &mut State, now: Millis, command: &TakeScheduled) -> Outcome {
    let TakeScheduled {
        operation,
        vm,
        node,
        candidates,
        expires_at,
    } = command;

    new_operation::check_id(state, *operation, 0)?;
    let cluster = Actor::cluster();
    let vm = Arc::clone(names::vm(state, &cluster, &vm.to_string())?);
    let schedule = match vm.schedule {
        Some(schedule) if is_due(state, &vm, now) => schedule,
        _ => return Err(preconditions::wrong_state(&vm, Problem::NoSnapshotDue)),
    };
    if vm.node != *node {
        return Err(preconditions::wrong_state(&vm, Problem::OnOtherNode));
    }
    preconditions::check_not_captured(state, &vm, &cluster)?;
    check_capturable(state, &vm)?;
    match yielding::make_room_for_snapshot(state, now, &vm.ownership.owner) {
        Err(_) if state.has_feature(RESCUES) => release_oldest(state, now, vm.id),
        checked => checked?,
    }
    // A deleted snapshot may have changed the VM's trail.
    let vm = Arc::clone(&state.vms[&vm.id]);

    let new = NewOperation::snapshot(&vm.ownership.owner, CaptureMode::Auto, *expires_at);
    let outcome = capture::begin(state, now, *operation, &vm, None, new);

    // A snapshot with too few copies is better than none. The leader finds nodes for the others later.
    let copies = replicas::as_many_as_there_are(state, vm.node, schedule.replicas, candidates);
    if let Some(snapshot) = state.snapshots.get_mut(&operation.snapshot()) {
        let snapshot = Arc::make_mut(snapshot);
        snapshot.is_scheduled = true;
        snapshot.replicas = schedule.replicas;
        snapshot.copies = copies;
    }
    // Nobody has asked for the snapshots of an implied schedule, so they must not change what an undo does.
    if !vm.has_implied_schedule {
        trails::note_snapshot(state, &vm, operation.snapshot());
    }

    state.vms.change(&vm.id, |vm| {
        // Missed snapshots are not made up for.
        vm.next_snapshot = now.saturating_add(schedule.every);
    });
    outcome
}

/// Makes a snapshot due if a failover to the newest one would bring undone steps back. Any other would only push an older
/// snapshot out.
pub(super) fn renew_after_undo(state: &mut State, now: Millis, id: VmId) {
    let is_affected = |vm: &&Arc<Vm>| vm.ha != Ha::Off && vm.spec.checkpoints.is_on();
    let (Some(vm), Some(newest)) = (
        state.vms.get(&id).filter(is_affected),
        scheduled(state, id).pop(),
    ) else {
        return;
    };

    let line = Line::of_vm(state, &Actor::cluster(), vm);
    let is_in_line = |id| line.snapshots().any(|(_, one)| one.id == id);
    let follows_kept_step = newest.trail.as_ref().is_some_and(|trail| {
        trail.steps() == 0 && trail.running.is_empty() && trail.previous.is_some_and(is_in_line)
    });
    if !follows_kept_step && !is_in_line(newest.id) {
        state
            .vms
            .change(&id, |vm| vm.next_snapshot = vm.next_snapshot.min(now));
    }
}

/// A snapshot that is due more than two intervals from now was planned by a clock that has been corrected since.
fn is_due(state: &State, vm: &Vm, now: Millis) -> bool {
    vm.schedule.is_some_and(|schedule| {
        let is_too_far = vm.next_snapshot > now.saturating_add(schedule.every.saturating_mul(2));
        vm.next_snapshot <= now || is_too_far && state.has_feature(RESCUES)
    })
}

/// Makes room for the next scheduled snapshot when the quota is full. The newest one stays, and so does the newest one
/// with all its copies.
fn release_oldest(state: &mut State, now: Millis, vm: VmId) {
    let mut all = scheduled(state, vm);
    let held = all.iter().rfind(|one| one.is_held_as_asked());
    let safe = newest_with_second_copy(state, &all).or(held.map(|one| one.id));
    all.pop();
    if let Some(oldest) = all.iter().find(|one| Some(one.id) != safe) {
        let_go(state, now, oldest.id);
    }
}

/// The newest of these snapshots that would survive its node, although nobody has chosen a number of copies for it.
fn newest_with_second_copy(state: &State, all: &[Arc<Snapshot>]) -> Option<SnapshotId> {
    let survives = |one: &&Arc<Snapshot>| {
        one.replicas == 0
            && one.stored().is_some()
            && !state.has_single_copy(Holding::Snapshot(one.id))
    };
    all.iter().rfind(survives).map(|one| one.id)
}

/// Deletes surplus scheduled snapshots of the VM after snapshot `id` has changed. Does nothing if `id` is not a
/// scheduled snapshot.
pub(super) fn prune_beside(state: &mut State, now: Millis, id: SnapshotId) {
    let snapshot = state.snapshots.get(&id);
    if let Some(vm) = snapshot.filter(|one| one.is_scheduled).map(|one| one.vm.vm) {
        prune(state, now, vm);
    }
}

/// Releases scheduled snapshots that are no longer needed. Kept are the newest `keep` snapshots, and the newest `keep`
/// among those with all requested copies. A safe snapshot therefore stays until newer ones are safe.
fn prune(state: &mut State, now: Millis, vm: VmId) {
    let Some(schedule) = state.vms.get(&vm).and_then(|vm| vm.schedule) else {
        return;
    };
    let all = scheduled(state, vm);
    let keep = schedule.keep as usize;
    let ready = all.iter().rev().filter(|one| one.content.is_some());
    let ready: Vec<&Arc<Snapshot>> = ready.collect();
    let safe = ready.iter().filter(|one| one.is_held_as_asked());
    let newest = ready.iter().take(keep);
    let mut kept: BTreeSet<SnapshotId> = safe.take(keep).chain(newest).map(|one| one.id).collect();
    kept.extend(newest_with_second_copy(state, &all));
    for one in ready.iter().filter(|one| !kept.contains(&one.id)) {
        let_go(state, now, one.id);
    }
}

/// Releases the scheduled snapshots of a deleted VM.
pub(super) fn forget(state: &mut State, now: Millis, vm: VmId) {
    for one in scheduled(state, vm) {
        let_go(state, now, one.id);
    }
}

/// Scheduled snapshots of a VM, oldest first.
fn scheduled(state: &State, vm: VmId) -> Vec<Arc<Snapshot>> {
    let all = state.snapshots.managed();
    let all = all.filter(|one| one.is_scheduled && one.vm.vm == vm);
    let mut all = Vec::from_iter(all.cloned());
    // An id has the time of the clock that made it, which nothing corrects.
    if state.has_feature(RESCUES) {
        all.sort_by_key(|one| one.created_at);
    }
    all
}

fn let_go(state: &mut State, now: Millis, id: SnapshotId) {
    if let Some(snapshot) = state.snapshots.get_mut(&id) {
        Arc::make_mut(snapshot).is_scheduled = false;
    }
    removal::collect(state, now, Some(id));
}

impl State {
    /// VMs of a node that are due for a snapshot and can be captured now, except those in `excluded`. At most `at_once`
    /// scheduled captures run at the same time, including those under way.
    pub fn snapshots_due(
        &self,
        node: NodeId,
        now: Millis,
        at_once: usize,
        excluded: &BTreeSet<VmId>,
    ) -> Vec<VmId> {
        let open = self.operations.values();
        let open = open.filter(|one| one.state == OperationState::Open && one.node == node);
        let busy: Vec<_> = open
            .filter_map(|one| Some((one.vm?, one.snapshot)))
            .collect();
        let under_way = busy
            .iter()
            .filter(|(_, id)| {
                self.snapshots
                    .get(id)
                    .is_some_and(|snapshot| snapshot.is_scheduled)
            })
            .count();

        let mut due: Vec<&Arc<Vm>> = self
            .vms
            .active_of(node)
            .filter(|vm| {
                is_due(self, vm, now)
                    && vm.phase == Phase::Running
                    && !excluded.contains(&vm.id)
                    && !busy.iter().any(|(id, _)| *id == vm.id)
            })
            .collect();
        // Longest waiting first.
        due.sort_by_key(|vm| (vm.next_snapshot, vm.id));
        let room = at_once.saturating_sub(under_way);
        due.into_iter().take(room).map(|vm| vm.id).collect()
    }
}
