//! Moves VMs to other nodes, one by one or for a drain.
//!
//! [`Arrive`] is the turning point. Before it, the VM belongs to its source node, and any failure leaves it
//! there. After it, only the destination may run the VM.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    capture,
    completion::forget_stay,
    fork, group_places,
    new_operation::{self, NewOperation},
    operation,
    placement::{self, PlacementRequest},
    preconditions, removal, rescue,
};
use crate::{
    command::{Arrive, Candidate, Constraints, MoveVm, Placing},
    features::{RELEASE_0_8, RESUME_ANYWHERE},
    ids::{NodeId, VmId},
    kind::ObjectKind,
    model::{
        CaptureMode, ChildResult, Content, Labels, Millis, ObjectId, Operation, OperationKind,
        OperationState, Phase, Power, State, Vm, VmSource,
    },
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

pub(super) fn begin(state: &mut State, by: &Actor, now: Millis, command: &MoveVm) -> Outcome {
    let MoveVm {
        operation,
        vm,
        node,
        candidates,
        expires_at,
    } = command;
    new_operation::check_id(state, *operation, 1)?;
    let vm = Arc::clone(names::vm(state, by, vm)?);
    vm.check_ruled_by(by)?;
    group_places::check_movable(state, &vm)?;
    preconditions::check_free(state, &vm)?;
    preconditions::check_whole(state, &vm)?;
    preconditions::check_not_captured(state, &vm, by)?;
    check_made(state, &vm)?;
    let rests = rests(&vm)?;
    let to = match node {
        None if rests => place_files(state, &vm, candidates)?,
        _ => place(state, &vm, rests, node.as_deref(), candidates)?,
    };
    rescue::check_snapshot_quota(state, &vm)?;
    let new = NewOperation {
        kind: OperationKind::Move,
        mode: CaptureMode::Auto,
        owner: vm.ownership.owner.clone(),
        count: 1,
        paused: vm.power == Power::Paused,
        to: Some(to),
        expires_at: *expires_at,
        group: None,
    };
    capture::begin(state, now, *operation, &vm, None, new)
}

/// Refuses a VM whose fork is not complete: the fork's result must come from its first node.
fn check_made(state: &State, vm: &Vm) -> Result<(), Rejection> {
    let made = vm.operation.and_then(|id| state.operations.get(&id));
    if made.is_some_and(|made| made.state == OperationState::Open) {
        return Err(preconditions::wrong_state(vm, Problem::BeingForked));
    }
    Ok(())
}

/// True if the VM has no process and should have none. Refuses while that is changing.
fn rests(vm: &Vm) -> Result<bool, Rejection> {
    let problem = match (vm.power, vm.phase) {
        (Power::Running | Power::Paused, Phase::Running | Phase::Paused) => return Ok(false),
        (Power::Suspended, Phase::Suspended)
        | (
            Power::Running | Power::Paused | Power::Stopped { .. },
            Phase::Stopped | Phase::Failed,
        ) => return Ok(true),
        (Power::Stopped { .. }, _) => Problem::Stopping,
        (Power::Suspended, _) => Problem::Suspending,
        (Power::Running | Power::Paused, Phase::Pending | Phase::Suspended) => Problem::Pending,
        (Power::Running | Power::Paused, Phase::Restarting) => Problem::Restarting,
    };
    Err(preconditions::wrong_state(vm, problem))
}

/// Chooses the destination of a VM without a process. A member of a group follows the others.
fn place_files(state: &State, vm: &Arc<Vm>, candidates: &[Candidate]) -> Result<NodeId, Rejection> {
    let shelters = rescue::shelters(state, vm, candidates);
    let of_group = group_places::nodes_of(state, vm);
    if let Some(node) = shelters.iter().find(|node| of_group.contains(node)) {
        return Ok(*node);
    }

    match (place(state, vm, true, None, candidates), shelters.first()) {
        (Err(_), Some(shelter)) if rescue::is_departing(state, vm) => Ok(*shelter),
        (placed, _) => placed,
    }
}

/// Chooses a destination on which the VM can run.
fn place(
    state: &State,
    vm: &Arc<Vm>,
    rests: bool,
    requested_node: Option<&str>,
    candidates: &[Candidate],
) -> Result<NodeId, Rejection> {
    if let Some(requested_node) = requested_node {
        let node = names::node(state, requested_node)?;
        if node.id == vm.node {
            let problem = Problem::AlreadyOnNode {
                node: node.name.clone(),
            };
            return Err(preconditions::wrong_state(vm, problem));
        }
    }

    let others: Vec<Candidate> = candidates
        .iter()
        .filter(|candidate| candidate.node != vm.node)
        .copied()
        .collect();
    let demand = PlacementRequest {
        by: &Actor::cluster(),
        owner: &vm.ownership.owner,
        labels: &Labels::new(),
        constraints: &Constraints::default(),
        candidates: &others,
        count: 1,
    };

    // A VM without a process needs a node that has its devices, but they need not be free.
    let vm = &mut Arc::clone(vm);
    Arc::make_mut(vm).spec.attachments.devices.waits |= rests;

    // A VM that boots under KVM here does so there, unless somebody asks for emulation.
    if state.has_feature(RELEASE_0_8)
        && requested_node.is_none()
        && !state.is_emulated(vm)
        && state.allows_emulation(&vm.ownership.owner, vm.spec.accelerator)
        && !state.has_asked_for_emulation(&vm.ownership.owner)
    {
        Arc::make_mut(vm).spec.accelerator = crate::Accelerator::Kvm;
    }

    let image = state.images.get(&vm.spec.image);
    let chosen = match image {
        Some(image) if rests && vm.power != Power::Suspended => {
            placement::of_vm(state, &demand, requested_node, &vm.spec, image)
        }
        _ => {
            let placing =
                requested_node.map_or(Placing::Spread, |node| Placing::On(node.to_owned()));
            let moment = moment(state, vm);
            fork::place_of_moved(state, vm, moment, &placing, &demand)
                .and_then(|places| places.first().copied().ok_or_else(nowhere))
        }
    };
    chosen.map_err(|refused| say_where_it_is(state, vm, refused))
}

pub(super) fn nowhere() -> Rejection {
    Rejection::NoCapacity {
        short: 1,
        wanted: 1,
        reasons: Vec::new(),
    }
}

/// The snapshot that a suspended VM continues from.
fn moment<'a>(state: &'a State, vm: &Vm) -> Option<&'a Content> {
    match (vm.power, vm.source) {
        (Power::Suspended, VmSource::Snapshot(id)) => state.snapshots.get(&id)?.content.as_ref(),
        _ => None,
    }
}

/// Corrects the reason given for the VM's own node. It is not a candidate, so the planner reports it as offline or
/// cordoned.
fn say_where_it_is(state: &State, vm: &Vm, mut refused: Rejection) -> Rejection {
    if let (Rejection::NoCapacity { reasons, .. }, Some(node)) =
        (&mut refused, state.nodes.get(&vm.node))
    {
        for reason in reasons {
            if let Problem::NodeOffline { node: name } | Problem::NodeCordoned { node: name } =
                reason
                && *name == node.name
            {
                *reason = Problem::NodeIsSource {
                    node: node.name.clone(),
                };
            }
        }
    }
    refused
}

pub(super) fn arrive(state: &mut State, now: Millis, command: &Arrive) -> Outcome {
    let Arrive {
        operation: id,
        node,
        content,
        disk,
    } = command;

    let operation = state.operations.get(id).map(Arc::clone);
    let operation =
        operation.ok_or_else(|| names::not_found(ObjectKind::Operation, &id.to_string()))?;
    if operation.to != Some(*node) {
        return Err(refused(&operation, Problem::OtherDestination));
    }
    if operation.has_arrived() {
        // A repeated command: the first one took effect. The node must not take the answer for a refusal.
        return Ok(Response::Done);
    }
    let vm = checked(state, &operation, *node, content.as_ref())?;

    let from = operation.node;
    if let (Some(content), Some(snapshot)) = (content, state.snapshots.get_mut(&operation.snapshot))
    {
        let snapshot = Arc::make_mut(snapshot);
        snapshot.content = Some(content.clone());
        snapshot.nodes = BTreeSet::from([from]);
    }

    leave(state, now, &vm, from);
    // A node keeps the layers in `disk`, but may evict the snapshot of a suspended VM.
    let is_in_snapshot =
        content.is_some() || (vm.power == Power::Suspended && state.has_feature(RESUME_ANYWHERE));
    let mut moved = Vm {
        node: *node,
        generation: vm.generation + 1,
        disk: if is_in_snapshot { None } else { disk.clone() },
        ..(*vm).clone()
    };
    if let Some(content) = content {
        moved.was_captured(operation.snapshot, content);
    }
    state.vms.insert(vm.id, Arc::new(moved));

    if let Some(operation) = state.operations.get_mut(id) {
        let operation = Arc::make_mut(operation);
        operation.node = *node;
        if content.is_none() {
            // A VM without a process has nothing left to do.
            operation.results.insert(0, ChildResult::default());
        }
    }
    operation::complete_when_done(state, now, *id);
    Ok(Response::Done)
}

/// Returns the VM of a move that may proceed. Refuses if the move ended or the arrival does not match it.
fn checked(
    state: &State,
    operation: &Operation,
    node: NodeId,
    content: Option<&Content>,
) -> Result<Arc<Vm>, Rejection> {
    if operation.state != OperationState::Open {
        return Err(refused(operation, Problem::Ended));
    }
    if operation.cancel_requested {
        return Err(refused(operation, Problem::Cancelling));
    }

    let vm = operation.vm.and_then(|vm| state.vms.get(&vm));
    let vm = vm.ok_or_else(|| refused(operation, Problem::VmGone))?;
    if rests(vm)? != content.is_none() {
        return Err(refused(operation, Problem::OtherKindOfMove));
    }

    if state.has_remains(node, vm.id) {
        let problem = Problem::FilesLeftAtDestination;
        return Err(refused(operation, problem));
    }
    if let (Power::Suspended, VmSource::Snapshot(id)) = (vm.power, vm.source)
        && !state.snapshots.get(&id).is_some_and(|snapshot| {
            snapshot.nodes.contains(&node) || state.is_whole_in_bucket(snapshot)
        })
    {
        return Err(refused(operation, Problem::SnapshotNotArrived));
    }
    Ok(Arc::clone(vm))
}

fn refused(operation: &Operation, problem: Problem) -> Rejection {
    Rejection::WrongState {
        kind: ObjectKind::Operation,
        name: operation.id.to_string(),
        problem,
    }
}

/// Makes the source node delete its files of a VM that lives elsewhere now.
pub(super) fn leave(state: &mut State, now: Millis, vm: &Vm, from: NodeId) {
    let object = ObjectId::Left(vm.id);
    let before = state.tombstones.get(&object);
    let mut nodes = before.map_or_else(BTreeSet::new, |before| before.nodes.clone());
    nodes.insert(from);
    removal::bury(state, now, object, &vm.name, &nodes);
    forget_stay(state, from, vm.id);
}

/// Never refused: the VM may be gone, or the drain may have ended.
pub(super) fn stay_on_node(state: &mut State, node: NodeId, vm: VmId, reason: &str) -> Outcome {
    let lives_there = state.vms.get(&vm).is_some_and(|vm| vm.node == node);
    if lives_there
        && let Some(node) = state.nodes.get_mut(&node)
        && let Some(drain) = &mut Arc::make_mut(node).drain
    {
        drain.stays.insert(vm, reason.to_owned());
    }
    Ok(Response::Done)
}
