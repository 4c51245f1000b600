//! The turning point of a resume.
//!
//! A resume begins as [tentative](crate::Operation::tentative). Its node loads the snapshot, but starts the guest only
//! once its [`ClaimResume`] is accepted. Until then, [`ReassignResume`] can give the resume to another node. The log
//! orders the two commands, so the guest runs on one node only, whatever the nodes believe about each other.

use std::sync::Arc;

use super::{operation, relocation, reset};
use crate::{
    ClaimResume, Millis, NodeId, ObjectKind, Operation, OperationState, Outcome, Problem,
    ReassignResume, Rejection, Response, State, Vm,
};

/// Maximum number of nodes that attempt one resume.
const MAX_ATTEMPTS: usize = 3;

pub(super) fn claim(state: &mut State, command: &ClaimResume) -> Outcome {
    let open = state.operations.get_mut(&command.operation);
    let open = open.filter(|operation| {
        operation.state == OperationState::Open && operation.node == command.node
    });
    let operation = open.ok_or_else(|| Rejection::WrongState {
        kind: ObjectKind::Operation,
        name: command.operation.to_string(),
        problem: Problem::Ended,
    })?;

    Arc::make_mut(operation).tentative = None;
    Ok(Response::Done)
}

/// Never refused: the resume may have been claimed, reassigned or ended.
pub(super) fn reassign(state: &mut State, now: Millis, command: &ReassignResume) -> Outcome {
    let found = state.operations.get(&command.operation);
    let Some(found) =
        found.filter(|operation| operation.is_tentative() && operation.node == command.from)
    else {
        return Ok(Response::Done);
    };

    let mut resume = Operation::clone(found);
    if resume.cancel_requested {
        return fail(state, now, &resume, "it was cancelled");
    }
    let vm = resume.vm.and_then(|vm| state.vms.get(&vm)).cloned();
    let vm = match vm {
        Some(vm) if now <= resume.expires_at => vm,
        _ => return fail(state, now, &resume, &command.reason),
    };

    resume
        .tentative
        .get_or_insert_default()
        .insert(command.from);
    resume.node = match next_node(state, now, &vm, &resume, command) {
        Ok(Some(node)) => node,
        Err(refusal) if command.is_offline => {
            return fail(state, now, &resume, &refusal.to_string());
        }
        Ok(None) | Err(_) => return fail(state, now, &resume, &command.reason),
    };

    relocation::relocate(state, now, &vm, resume.node);
    state.operations.insert(resume.id, Arc::new(resume));
    Ok(Response::Done)
}

/// Returns `None` if there is nothing more to attempt.
fn next_node(
    state: &State,
    now: Millis,
    vm: &Arc<Vm>,
    resume: &Operation,
    command: &ReassignResume,
) -> Result<Option<NodeId>, Rejection> {
    let Some(snapshot) = state.snapshots.get(&resume.snapshot) else {
        return Ok(None);
    };
    let Some(failed) = resume
        .tentative
        .as_ref()
        .filter(|failed| failed.len() < MAX_ATTEMPTS)
    else {
        return Ok(None);
    };

    reset::check_reachable(state, vm, snapshot, &command.candidates)?;

    let mut candidates = command.candidates.clone();
    candidates.retain(|candidate| !failed.contains(&candidate.node));

    relocation::choose_node(state, now, vm, snapshot, resume.boots_disk, &candidates).map(Some)
}

fn fail(state: &mut State, now: Millis, resume: &Operation, reason: &str) -> Outcome {
    operation::fail_operation(state, now, resume.id, reason, resume.cancel_requested)?;
    Ok(Response::Done)
}
