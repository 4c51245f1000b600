//! Keeps the list of a VM's [running steps](RunningStep).
//!
//! A step enters the list before the guest gets its request, and leaves it when its end is recorded. Each snapshot copies
//! the list, and so knows of which unfinished steps it has a part:
//!
//! ```text
//! slow     |-----------------------|
//! short          |-----|
//!        C0            C1          C2      C1 has all of `short` and a part of `slow`
//! ```
//!
//! An undo to C1 would let `slow` continue, so neither step can be undone without the other.

use std::sync::Arc;

use super::{preconditions, trails};
use crate::{
    command::{BeginStep, StepEnd},
    ids::{StepId, VmId},
    model::{MAX_RUNNING_STEPS, OperationKind, RunningStep, State, Step, Trail},
    problem::Problem,
    response::{Outcome, Response},
};

pub(super) fn begin(state: &mut State, command: &BeginStep) -> Outcome {
    let Some(vm) = state.vms.get(&command.vm) else {
        return Ok(Response::Done);
    };
    let mut step = command.step.clone();
    let running = vm.running_steps();

    // A client that repeats its request may have called another node.
    if running.iter().any(|one| one.id == step.id) {
        trails::change(state, command.vm, |trail| {
            for one in trail.running.iter_mut().filter(|one| one.id == step.id) {
                one.node = step.node;
            }
        });
        return Ok(Response::Done);
    }

    // The request could reach the guest that the reset discards.
    if let Some(reset) = preconditions::open_of(state, vm.id, |kind| kind == OperationKind::Reset) {
        let operation = reset.id;
        return Err(preconditions::wrong_state(
            vm,
            Problem::BeingReset { operation },
        ));
    }
    if running.len() >= MAX_RUNNING_STEPS {
        let max = MAX_RUNNING_STEPS;
        return Err(preconditions::wrong_state(
            vm,
            Problem::TooManySteps { max },
        ));
    }

    let is_late = step.is_overlapped;
    step.is_overlapped |= state.open_checkpoint(vm).is_some();
    add_to_captures(state, command.vm, &step, is_late);
    trails::change(state, command.vm, |trail| {
        trail.running.push(step);
        trail.steps_begun += 1;
    });
    Ok(Response::Done)
}

/// The guest may begin the step before it is paused for a capture that has already started. A step that `is_late` began before
/// its VM had checkpoints, so all captures since then have a part of it.
fn add_to_captures(state: &mut State, vm: VmId, step: &RunningStep, is_late: bool) {
    let overlapping = state
        .snapshots
        .captured_from(vm)
        .filter(|one| one.content.is_none() || is_late && one.created_at >= step.began_at);
    for id in Vec::from_iter(overlapping.map(|one| one.id)) {
        if let Some(snapshot) = state.snapshots.get_mut(&id)
            && let Some(trail) = &mut Arc::make_mut(snapshot).trail
        {
            let trail = Arc::make_mut(trail);
            trail.running.push(step.clone());
            trail.shorten_running();
        }
    }
}

/// Takes a step off the list. Returns its line for the history, unless it gets none or has one already.
pub(super) fn end(trail: &mut Trail, end: &StepEnd) -> Option<Step> {
    match end {
        StepEnd::Announced {
            id,
            exit_code,
            ended_at,
        } => remove(trail, *id).map(|step| Step {
            command: step.command,
            exit_code: *exit_code,
            ended_at: *ended_at,
        }),
        StepEnd::Unannounced { id, step, .. } => {
            remove(trail, *id);
            Some(step.clone())
        }
        StepEnd::Withdrawn { id } => {
            remove(trail, *id);
            None
        }
    }
}

/// Notes in the running steps that the history has got a line from `end`.
pub(super) fn note_line(trail: &mut Trail, end: &StepEnd) {
    for step in &mut trail.running {
        step.is_overlapped = true;
        step.has_marked =
            matches!(end, StepEnd::Unannounced { marked_by, .. } if marked_by.contains(&step.id));
    }
}

fn remove(trail: &mut Trail, id: StepId) -> Option<RunningStep> {
    let index = trail.running.iter().position(|step| step.id == id)?;
    Some(trail.running.remove(index))
}
