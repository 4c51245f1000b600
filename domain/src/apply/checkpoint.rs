//! Turns checkpoints on and off, and starts them.

use std::{iter, sync::Arc};

use super::{
    capture,
    fields::invalid,
    new_operation::{self, NewOperation},
    operation, preconditions, running_steps, thinning, trails, yielding,
};
use crate::{
    command::{ObjectName, RecordSteps, SaveBeforeUndo, SetCheckpoints, StepEnd},
    features::RESCUES,
    history::{Entry, Line},
    ids::{OperationId, VmId},
    model::{CaptureMode, Checkpoint, Millis, State, Step, Vm},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection, Response},
};

const OVERLAPPED: &str = "it ended together with the next step";
const LEAVING: &str = "the VM's node was leaving the cluster";

pub(super) fn set(state: &mut State, by: &Actor, now: Millis, command: &SetCheckpoints) -> Outcome {
    let limits = command.limits;
    thinning::check(limits)?;

    match &command.object {
        ObjectName::Vm(name) => {
            let vm = names::vm(state, by, name)?;
            vm.check_ruled_by(by)?;
            let id = vm.id;
            if limits.is_on() && !vm.spec.checkpoints.is_on() {
                trails::note_unlisted_change(state, id);
            }
            state.vms.change(&id, |vm| vm.spec.checkpoints = limits);
            if limits.is_on() {
                thinning::thin(state, now, id);
            }
            Ok(Response::Vm(id))
        }
        ObjectName::Snapshot(name) => {
            let snapshot = names::snapshot(state, by, name)?;
            snapshot.check_ruled_by(by)?;
            let id = snapshot.id;
            if let Some(snapshot) = state.snapshots.get_mut(&id) {
                Arc::make_mut(snapshot).spec.checkpoints = limits;
            }
            Ok(Response::Snapshot(id))
        }
        ObjectName::Image(_) | ObjectName::Volume(_) => Err(invalid("source", Problem::NoHistory)),
    }
}

/// Never refused: the VM may be gone.
pub(super) fn record(state: &mut State, now: Millis, command: &RecordSteps) -> Outcome {
    let RecordSteps {
        operation,
        vm: id,
        expires_at,
        ..
    } = *command;
    if state.vms.get(&id).is_none_or(|vm| vm.boot != command.boot) {
        return Ok(Response::Done);
    }

    let steps = take_new_steps(state, command);
    let Some((last, earlier)) = steps.split_last() else {
        if let Some(reason) = &command.obstacle
            && state.is_checkpoint(operation)
        {
            operation::fail_operation(state, now, operation, reason, false)?;
        }
        return Ok(Response::Done);
    };

    let vm = &state.vms[&id];
    let is_leaving = is_node_leaving(state, now, vm);
    let is_wanted = command.obstacle.is_none() && !is_leaving;
    let refusal = match check(state, vm, operation) {
        Err(Rejection::OverQuota { .. })
            if is_wanted && yielding::make_room_for_step(state, now, id) =>
        {
            None
        }
        Err(refusal) => Some(reason_for(&refusal)),
        Ok(()) => is_leaving.then_some(LEAVING),
    };
    let obstacle = command.obstacle.clone().or(refusal.map(str::to_owned));
    for step in earlier {
        trails::change(state, id, |trail| trail.add_gap(step.clone(), OVERLAPPED));
    }
    if let Some(reason) = obstacle {
        trails::change(state, id, |trail| trail.add_gap(last.clone(), &reason));
        return Ok(Response::Done);
    }

    begin(state, now, operation, id, Some(last.clone()), expires_at)?;
    state
        .vms
        .change(&id, |vm| trails::lead_to(vm, operation.snapshot()));
    Ok(Response::Done)
}

/// Returns the command's steps that the history lacks, and takes them off the list of running steps.
fn take_new_steps(state: &mut State, command: &RecordSteps) -> Vec<Step> {
    let vm = &state.vms[&command.vm];
    let mut steps = command.steps.clone();
    if steps.last().is_some_and(|last| has_step(state, vm, last)) {
        steps.clear();
    }

    let is_new = |end: &&StepEnd| match end {
        StepEnd::Unannounced { step, .. } => !has_step(state, vm, step),
        StepEnd::Announced { id, .. } | StepEnd::Withdrawn { id } => vm.running_step(*id).is_some(),
    };
    let ends = Vec::from_iter(command.ends.iter().filter(is_new));
    if steps.is_empty() && ends.is_empty() {
        return steps;
    }

    trails::change(state, command.vm, |trail| {
        for end in ends {
            if let Some(step) = running_steps::end(trail, end) {
                running_steps::note_line(trail, end);
                steps.push(step);
            }
        }
        trail.lacks_start &= steps.is_empty();
    });
    steps
}

pub(super) fn save_before_undo(
    state: &mut State,
    by: &Actor,
    now: Millis,
    command: &SaveBeforeUndo,
) -> Outcome {
    let operation = command.operation;
    let vm = names::vm(state, by, &command.vm)?;
    vm.check_ruled_by(by)?;
    check(state, vm, operation)?;
    preconditions::check_not_captured(state, vm, by)?;

    let id = vm.id;
    let started = begin(state, now, operation, id, None, command.expires_at);
    if let Some(saved) = state.snapshots.get_mut(&operation.snapshot())
        && let Some(checkpoint) = &mut Arc::make_mut(saved).checkpoint
    {
        checkpoint.undo_target = command.target;
    }
    started
}

/// A node that leaves needs its remaining time for saving VMs.
fn is_node_leaving(state: &State, now: Millis, vm: &Vm) -> bool {
    let deadline = state.nodes.get(&vm.node).and_then(|node| node.deadline());
    deadline.is_some_and(|deadline| now < deadline || !state.has_feature(RESCUES))
}

fn has_step(state: &State, vm: &Vm, step: &Step) -> bool {
    let line = Line::of_vm(state, &Actor::cluster(), vm);
    line.entries.iter().any(|(_, entry)| match entry {
        Entry::Snapshot(snapshot) => snapshot.step() == Some(step),
        Entry::Gap(gap) => gap.step == *step,
        Entry::Running(_) | Entry::Unlisted(_) | Entry::Hidden => false,
    })
}

fn check(state: &State, vm: &Vm, operation: OperationId) -> Result<(), Rejection> {
    new_operation::check_id(state, operation, 0)?;
    preconditions::check_capturable(state, vm)?;
    state.check_quota(&vm.ownership.owner, Usage::of_snapshot())
}

/// The reason for a gap. It is stored, so it cannot be the refusal's wording, which differs between releases.
fn reason_for(refusal: &Rejection) -> &'static str {
    match refusal {
        Rejection::OverQuota { .. } => "the owner's quota for snapshots was used up",
        Rejection::WrongState {
            problem: Problem::BeingMoved { .. },
            ..
        } => "the VM was being moved",
        _ => "the VM was not running",
    }
}

fn begin(
    state: &mut State,
    now: Millis,
    operation: OperationId,
    id: VmId,
    step: Option<Step>,
    expires_at: Millis,
) -> Outcome {
    trails::change(state, id, |_| {});
    let vm = Arc::clone(&state.vms[&id]);

    // As a parent, an earlier checkpoint or a suspension of this VM could never be deleted.
    let source = vm.source.snapshot().and_then(|id| state.snapshots.get(&id));
    let origin = iter::successors(source, |one| state.snapshots.get(&one.parent?))
        .find(|one| one.vm.vm != id)
        .map(|one| one.id);

    let new = NewOperation::snapshot(&vm.ownership.owner, CaptureMode::Auto, expires_at);
    let started = capture::begin(state, now, operation, &vm, None, new);

    if let Some(snapshot) = state
        .snapshots
        .get_mut(&operation.snapshot())
        .map(Arc::make_mut)
    {
        snapshot.parent = origin;
        snapshot.checkpoint = Some(Checkpoint {
            step,
            is_kept: true,
            undo_target: None,
        });
    }
    started
}
