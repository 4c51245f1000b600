//! Starts captures of VMs: for snapshots, and as the first step of forks, suspensions and moves.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    life,
    new_operation::{self, NewOperation, Target},
    replicas, reset, snapshot,
};
use crate::state::{
    command::CreateSnapshot,
    ids::OperationId,
    kind::Kind,
    model::{Life, Millis, OperationKind, Phase, Power, Snapshot, Source, State, Vm},
    names,
    owners::{Actor, Captured, Ownership},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection},
};

pub(super) fn create_snapshot(
    state: &mut State,
    by: &Actor,
    now: Millis,
    command: &CreateSnapshot,
) -> Outcome {
    let CreateSnapshot {
        operation,
        vm,
        name,
        mode,
        life: lifetime,
        replicas,
        candidates,
        expires_at,
    } = command;
    new_operation::check_id(state, *operation, 0)?;
    names::check_owner("owner", &by.owner)?;
    life::check(state, by, &by.owner, now, *lifetime)?;
    let vm = Arc::clone(names::vm(state, by, vm)?);
    check_capturable(state, &vm)?;
    if let Some(name) = name {
        snapshot::check_name(state, name, &by.owner, None)?;
    }
    state.check_quota(&by.owner, Usage::of_snapshot())?;
    let copies = match replicas {
        0 => BTreeSet::new(),
        wanted => replicas::of_capture(state, vm.node, *wanted, candidates)?,
    };
    let new = NewOperation {
        kind: OperationKind::Snapshot,
        owner: by.owner.clone(),
        mode: *mode,
        count: 0,
        paused: false,
        to: None,
        expires_at: *expires_at,
        group: None,
    };
    let outcome = begin(state, now, *operation, &vm, name.clone(), new);
    if let Some(snapshot) = state.snapshots.get_mut(&operation.snapshot()) {
        let snapshot = Arc::make_mut(snapshot);
        snapshot.life = *lifetime;
        (snapshot.replicas, snapshot.copies) = (*replicas, copies);
    }
    outcome
}

/// Refuses a VM that is not running, or that is being reset, suspended, resumed or moved.
pub(super) fn check_capturable(state: &State, vm: &Vm) -> Result<(), Rejection> {
    reset::check_free(state, vm)?;
    let problem = match (vm.power, vm.phase) {
        (Power::Suspended, _) | (_, Phase::Suspended) => Problem::Suspended,
        (Power::Stopped { .. }, _) => Problem::StoppedNotCapturable,
        (Power::Running | Power::Paused, Phase::Running | Phase::Paused) => return Ok(()),
        (Power::Running | Power::Paused, Phase::Pending) => Problem::Pending,
        (Power::Running | Power::Paused, Phase::Restarting) => Problem::Restarting,
        (Power::Running | Power::Paused, Phase::Stopped | Phase::Failed) => {
            Problem::NotRunningNotCapturable
        }
    };
    Err(Rejection::WrongState {
        kind: Kind::Vm,
        name: vm.name.clone(),
        problem,
    })
}

/// Starts an operation that captures a VM. Adds the snapshot that it creates, with the given name.
pub(super) fn begin(
    state: &mut State,
    now: Millis,
    id: OperationId,
    vm: &Vm,
    name: Option<String>,
    new: NewOperation,
) -> Outcome {
    add_snapshot(state, now, id, vm, &new.owner, name);
    let target = Target {
        vm: Some(vm.id),
        snapshot: id.snapshot(),
        node: vm.node,
    };
    new_operation::begin(state, now, id, target, new)
}

/// Adds the snapshot that an operation creates. It has no content until the capture is complete.
pub(super) fn add_snapshot(
    state: &mut State,
    now: Millis,
    operation: OperationId,
    vm: &Vm,
    owner: &str,
    name: Option<String>,
) {
    let snapshot = Snapshot {
        id: operation.snapshot(),
        name,
        ownership: Ownership::of(owner),
        vm: Captured::of(vm),
        parent: match vm.source {
            Source::Image => None,
            Source::Snapshot(parent) => Some(parent),
        },
        nodes: BTreeSet::new(),
        spec: vm.spec.clone(),
        family: vm.family,
        member: vm.group.as_ref().map(|group| group.number),
        lineage: vm.lineage,
        operation,
        content: None,
        lost: String::new(),
        warm: 0,
        replicas: 0,
        copies: BTreeSet::new(),
        is_scheduled: false,
        life: Life::Unbounded,
        created_at: now,
    };
    state.snapshots.insert(snapshot.id, Arc::new(snapshot));
}
