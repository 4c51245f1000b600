//! Progress and end of operations: nodes' reports, and the cleanup after failures.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    completion::{self, was_moved},
    removal, schedule,
    vm::{self, pause_if_unready},
};
use crate::{
    KEPT_OPERATIONS,
    command::FailOperation,
    estimates::memory_of_growth,
    features::{OLDEST_RECORDS, RELEASE_0_8},
    ids::{NodeId, OperationId},
    kind::ObjectKind,
    model::{
        ChildResult, Content, Millis, OperationKind, OperationState, Phase, Power, State, Vm,
        VmSource,
    },
    names,
    owners::Actor,
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

pub(super) fn snapshot_ready(
    state: &mut State,
    now: Millis,
    id: OperationId,
    content: &Content,
) -> Outcome {
    ready(state, now, id, content, false)
}

/// Records a finished capture. `with_others` is true if the captures of all members of a group are reported together.
pub(super) fn ready(
    state: &mut State,
    now: Millis,
    id: OperationId,
    content: &Content,
    with_others: bool,
) -> Outcome {
    let operation = state
        .operations
        .get(&id)
        .ok_or_else(|| names::not_found(ObjectKind::Operation, &id.to_string()))?;
    let node = operation.node;
    let is_open = operation.state == OperationState::Open;
    let children = operation.count;
    let group = operation.group;
    let captured = operation.vm;

    if group.is_some() && !with_others {
        return Err(wrong_state(id, Problem::PartOfGroupFork));
    }
    if operation.vm.is_none() || operation.kind == OperationKind::Move {
        return Err(wrong_state(id, Problem::MakesNoSnapshot));
    }

    let snapshot = state
        .snapshots
        .get_mut(&id.snapshot())
        .ok_or_else(|| wrong_state(id, Problem::SnapshotGone))?;
    match &snapshot.content {
        // A repeated report: the first one took effect. The node must not take the answer for a refusal.
        Some(known) if known == content => return Ok(Response::Snapshot(id.snapshot())),
        Some(_) => return Err(wrong_state(id, Problem::SnapshotAlreadyMade)),
        None if !is_open => return Err(wrong_state(id, Problem::Ended)),
        None => {}
    }

    let snapshot = Arc::make_mut(snapshot);
    snapshot.content = Some(content.clone());
    snapshot.nodes = BTreeSet::from([node]);
    if !content.is_flat()
        && let Some(vm) = captured
    {
        state
            .vms
            .change(&vm, |vm| vm.was_captured(id.snapshot(), content));
    }
    weigh_children(state, id, children, content.stream_bytes);

    complete_when_done(state, now, id);
    schedule::prune_beside(state, now, id.snapshot());
    Ok(Response::Snapshot(id.snapshot()))
}

fn wrong_state(id: OperationId, problem: Problem) -> Rejection {
    Rejection::WrongState {
        kind: ObjectKind::Operation,
        name: id.to_string(),
        problem,
    }
}

/// Updates the children's memory estimates once the size of the stream is known.
fn weigh_children(state: &mut State, id: OperationId, children: u32, stream_bytes: u64) {
    let snapshot = state.snapshots.get(&id.snapshot());
    let captured_bytes = snapshot.map_or(u64::MAX, |snapshot| snapshot.spec.memory_bytes);

    for child in (0..children).map(|index| id.child(index)) {
        let Some(vm) = state
            .vms
            .get(&child)
            .filter(|vm| is_first(vm) && vm.source == VmSource::Snapshot(id.snapshot()))
        else {
            continue;
        };
        let own_bytes = vm.spec.memory_of_fork(stream_bytes)
            + memory_of_growth(captured_bytes, vm.spec.memory_bytes);
        if vm.own_bytes != own_bytes {
            state.vms.change(&child, |vm| vm.own_bytes = own_bytes);
        }
    }
}

/// Never refused: the operation may have ended.
pub(super) fn report_children(
    state: &mut State,
    now: Millis,
    id: OperationId,
    results: &[(u32, ChildResult)],
) -> Outcome {
    let Some(operation) = state.operations.get_mut(&id) else {
        return Ok(Response::Done);
    };
    // A move has no result before the VM has arrived, and a resume has none before its claim.
    let is_early = operation.kind == OperationKind::Move && !operation.has_arrived();
    if operation.state != OperationState::Open || is_early || operation.is_tentative() {
        return Ok(Response::Done);
    }
    let operation = Arc::make_mut(operation);
    for (index, result) in results {
        if *index >= operation.count || operation.results.contains_key(index) {
            continue;
        }
        operation.results.insert(*index, result.clone());
        match operation.kind {
            OperationKind::Reset | OperationKind::Suspend | OperationKind::Move => {}
            OperationKind::Fork | OperationKind::Snapshot => {
                let child = id.child(*index);
                if state
                    .vms
                    .get(&child)
                    .is_some_and(|child| child.tentative.is_some())
                {
                    state.vms.change(&child, |child| child.tentative = None);
                }
                if state.vms.get(&child).is_some_and(|child| is_first(child)) {
                    let failure = result.vm_failure(&state.features);
                    state
                        .vms
                        .change(&child, |child| note_result(child, result, failure));
                }
            }
        }
    }
    complete_when_done(state, now, id);
    Ok(Response::Done)
}

/// True if the child has never been reported or restarted.
fn is_first(child: &Vm) -> bool {
    child.boot == 1 && child.reported_boot == 0 && !child.awaits_shutdown()
}

/// Records a child's result as its state.
fn note_result(child: &mut Vm, result: &ChildResult, failure: Option<crate::FailureCause>) {
    child.failure = failure;
    child.reported_boot = 1;
    child.phase = match (result.error.is_empty(), child.power) {
        (false, _) => Phase::Failed,
        (true, Power::Paused) => Phase::Paused,
        (true, Power::Running | Power::Stopped { .. } | Power::Suspended) => Phase::Running,
    };
    child.reason.clone_from(&result.error);
    child.failed_steps.clone_from(&result.failed_steps);
    pause_if_unready(child);
}

/// Completes an operation when its snapshot is ready and all results are known. The operations of a group fork complete
/// together.
pub(super) fn complete_when_done(state: &mut State, now: Millis, id: OperationId) {
    let mut parts = others(state, id);
    parts.push(id);
    if parts.iter().all(|part| is_done(state, *part)) {
        for part in parts {
            complete(state, now, part);
        }
    }
}

fn is_done(state: &State, id: OperationId) -> bool {
    let Some(operation) = state.operations.get(&id) else {
        return false;
    };
    // A VM that moves without a process has no snapshot content.
    let ready = operation.kind == OperationKind::Move
        || state
            .snapshots
            .get(&operation.snapshot)
            .is_some_and(|snapshot| snapshot.content.is_some());
    operation.state == OperationState::Open
        && (operation.vm.is_none() || ready)
        && (operation.results.len() as u64) >= u64::from(operation.count)
}

fn complete(state: &mut State, now: Millis, id: OperationId) {
    let Some(operation) = state.operations.get(&id) else {
        return;
    };
    let kind = operation.kind;
    let snapshot = operation.snapshot;
    end(state, now, id, OperationState::Complete);
    // All children may have been deleted in the meantime. Then the fork's own snapshot has no use either.
    match kind {
        OperationKind::Fork => removal::collect(state, now, Some(snapshot)),
        OperationKind::Snapshot => completion::was_captured(state, now, snapshot),
        OperationKind::Reset => completion::was_reset(state, now, id),
        OperationKind::Suspend => completion::was_suspended(state, now, id),
        OperationKind::Move => was_moved(state, now, id),
    }
}

/// How many incarnations a suspended guest may use up while it shuts down for a boot of its disk: its own, and the next one
/// if an agent is interrupted.
pub const SHUTDOWN_SESSIONS: u64 = 2;

/// Gives a VM a new incarnation if it stays suspended after a failed boot of its disk. Its guest may have shut down for that
/// boot, and used the sessions of its volumes. When it runs again, it must not repeat their requests.
fn end_spent_sessions(state: &mut State, id: OperationId) {
    let claimed = state.operations.get(&id).filter(|operation| {
        operation.kind == OperationKind::Reset
            && operation.boots_disk
            && operation.tentative.is_none()
    });
    if let Some(vm) = claimed.and_then(|operation| operation.vm)
        && state.has_feature(RELEASE_0_8)
    {
        state.vms.change(&vm, |vm| {
            vm.rollbacks += SHUTDOWN_SESSIONS
                * u64::from(vm.power == Power::Suspended && vm.spec.has_volumes());
        });
    }
}

/// Ends an operation. Drops the oldest ended operations if there are too many.
fn end(state: &mut State, now: Millis, id: OperationId, how: OperationState) {
    // The VM's history has the outcome of a checkpoint. Their records would push out those of all other operations.
    if state.is_checkpoint(id) {
        state.operations.remove(&id);
        if let OperationState::Failed { reason, .. } = how
            && let Some(snapshot) = state.snapshots.get_mut(&id.snapshot())
        {
            Arc::make_mut(snapshot).lost = reason;
        }
        return;
    }

    if matches!(how, OperationState::Failed { .. }) {
        end_spent_sessions(state, id);
    }
    if let Some(operation) = state.operations.get_mut(&id) {
        let operation = Arc::make_mut(operation);
        operation.state = how;
        operation.ended_at = Some(now);
        if let (OperationKind::Reset, Some(vm)) = (operation.kind, operation.vm) {
            state.vms.change(&vm, |vm| vm.is_going_back = false);
        }
    }

    forget_oldest(state, id);
}

/// Removes the oldest ended operations beyond [`KEPT_OPERATIONS`]. `latest` has just ended. It stays, however long ago it
/// began and whatever the clock says, because its result has yet to be applied to its VM.
fn forget_oldest(state: &mut State, latest: OperationId) {
    let operations = state.operations.values();
    let mut ended = Vec::from_iter(
        operations
            .filter(|operation| operation.state != OperationState::Open)
            .map(|operation| (operation.ended_at, operation.id)),
    );
    let surplus = ended.len().saturating_sub(KEPT_OPERATIONS);
    if surplus > 0 && state.has_feature(OLDEST_RECORDS) {
        ended.select_nth_unstable_by_key(surplus - 1, |&(at, id)| (id == latest, at, id));
    }

    for (_, id) in &ended[..surplus] {
        state.operations.remove(id);
    }
}

/// Never refused. Does nothing if the operation has ended, or if a moved VM has already arrived.
pub(super) fn give_up(state: &mut State, now: Millis, command: &FailOperation) -> Outcome {
    let id = command.operation;
    let found = state.operations.get(&id);
    if found.is_some_and(|operation| operation.has_arrived()) {
        return Ok(Response::Operation(id));
    }

    let failure = OperationState::Failed {
        reason: command.reason.clone(),
        cancelled: command.cancelled,
        cause: command.cause,
    };
    fail_all(state, now, id, &failure)
}

/// Fails an operation and, for a group fork, all its other operations. Never refused: the operation may have ended.
pub(crate) fn fail_operation(
    state: &mut State,
    now: Millis,
    id: OperationId,
    reason: &str,
    cancelled: bool,
) -> Outcome {
    let failure = OperationState::Failed {
        reason: reason.to_owned(),
        cancelled,
        cause: None,
    };
    fail_all(state, now, id, &failure)
}

fn fail_all(state: &mut State, now: Millis, id: OperationId, failure: &OperationState) -> Outcome {
    for other in others(state, id) {
        fail_one(state, now, other, failure)?;
    }
    fail_one(state, now, id, failure)
}

fn fail_one(state: &mut State, now: Millis, id: OperationId, failure: &OperationState) -> Outcome {
    let Some(operation) = state.operations.get(&id).map(Arc::clone) else {
        return Ok(Response::Done);
    };
    if operation.state != OperationState::Open {
        return Ok(Response::Operation(id));
    }

    for index in 0..operation.count {
        let result = operation.results.get(&index);
        let is_running = result.is_some_and(|result| result.error.is_empty());
        if !is_running {
            vm::remove(state, now, id.child(index));
        }
    }
    end(state, now, id, failure.clone());

    // Partial files of a failed capture are on the node that did it. With this entry, the tombstone makes the node
    // delete them.
    if let Some(snapshot) = state.snapshots.get_mut(&operation.snapshot)
        && snapshot.content.is_none()
    {
        Arc::make_mut(snapshot).nodes = BTreeSet::from([operation.node]);
    }
    removal::collect(state, now, Some(operation.snapshot));
    Ok(Response::Operation(id))
}

/// Never refused: the operations may have ended.
pub(super) fn close_parts(state: &mut State, now: Millis, node: NodeId, reason: &str) -> Outcome {
    for id in state.parts_of(node) {
        let Some(operation) = state.operations.get(&id).map(Arc::clone) else {
            continue;
        };
        if operation.kind == OperationKind::Move || state.is_to_capture(&operation, node) {
            // No other node can do this part.
            fail_operation(state, now, id, reason, false)?;
            continue;
        }
        let lost = ChildResult {
            error: reason.to_owned(),
            ..ChildResult::default()
        };
        let numbers = state.open_children(&operation, node);
        let results: Vec<_> = numbers.map(|number| (number, lost.clone())).collect();
        report_children(state, now, id, &results)?;
    }
    Ok(Response::Done)
}

pub(super) fn cancel_operation(state: &mut State, by: &Actor, operation: &str) -> Outcome {
    let id = names::operation(state, by, operation)?.id;
    for id in others(state, id).into_iter().chain([id]) {
        if let Some(operation) = state.operations.get_mut(&id)
            && operation.state == OperationState::Open
            && !operation.has_arrived()
        {
            Arc::make_mut(operation).cancel_requested = true;
        }
    }
    Ok(Response::Operation(id))
}

/// The other operations of the same group fork.
pub(super) fn others(state: &State, id: OperationId) -> Vec<OperationId> {
    let group = state.operations.get(&id).and_then(|one| one.group);
    let parts = state.parts_of_group(group);
    parts.into_iter().filter(|part| *part != id).collect()
}
