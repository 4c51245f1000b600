//! Checks whether the state of a VM allows a command.

use std::sync::Arc;

use crate::{
    ids::{OperationId, VmId},
    kind::ObjectKind,
    model::{Operation, OperationKind, OperationState, Phase, Power, Snapshot, State, Vm, VmGap},
    owners::{Actor, Owned as _},
    problem::Problem,
    response::Rejection,
};

/// Refuses a VM that is being reset, suspended, resumed or moved, or that a restore has left unconfirmed.
pub(super) fn check_free(state: &State, vm: &Vm) -> Result<(), Rejection> {
    if state.is_unconfirmed(vm.id) {
        let nodes = state.unreported_nodes();
        return Err(wrong_state(vm, Problem::Unconfirmed { nodes }));
    }

    match open_of(state, vm.id, is_exclusive) {
        None => Ok(()),
        // The message may contain the operation's id: the id reveals nothing to users who only share the VM.
        Some(open) => {
            let operation = open.id;
            let problem = match open.kind {
                OperationKind::Move => Problem::BeingMoved { operation },
                _ => Problem::BeingReset { operation },
            };
            Err(wrong_state(vm, problem))
        }
    }
}

/// Refuses to capture or move a VM, or to change its layers, if that would lose what a restored backup lacks of it.
pub(super) fn check_whole(state: &State, vm: &Vm) -> Result<(), Rejection> {
    match state.gap(vm) {
        Some(VmGap::SuspendedSince) => Err(wrong_state(vm, Problem::MemoryNotInBackup)),
        Some(VmGap::OtherLayers) if vm.may_run() => {
            Err(wrong_state(vm, Problem::LayersNotInBackup))
        }
        _ => Ok(()),
    }
}

/// True for operations that replace or end the VM's process.
fn is_exclusive(kind: OperationKind) -> bool {
    matches!(
        kind,
        OperationKind::Reset | OperationKind::Suspend | OperationKind::Move
    )
}

/// Refuses a VM that is being captured.
pub(super) fn check_not_captured(state: &State, vm: &Vm, by: &Actor) -> Result<(), Rejection> {
    check_no_checkpoint(state, vm)?;
    let Some(under_way) = open_of(state, vm.id, |_| true) else {
        return Ok(());
    };
    let problem = if under_way.is_seen_by(by) {
        Problem::BeingCaptured {
            operation: under_way.id,
        }
    } else {
        Problem::BeingCapturedByOther
    };
    Err(wrong_state(vm, problem))
}

/// Refuses a VM that is getting a checkpoint. The API repeats the command afterwards.
pub(super) fn check_no_checkpoint(state: &State, vm: &Vm) -> Result<(), Rejection> {
    match state.open_checkpoint(vm) {
        Some(operation) => Err(wrong_state(vm, Problem::BeingCheckpointed { operation })),
        None => Ok(()),
    }
}

impl State {
    /// The operation that is taking the checkpoint of a VM's latest step.
    pub fn open_checkpoint(&self, vm: &Vm) -> Option<OperationId> {
        let latest = self.snapshots.get(&vm.trail.as_ref()?.previous?)?;
        let operation = self.operations.get(&latest.operation)?;
        (latest.step().is_some() && operation.state == OperationState::Open).then_some(operation.id)
    }

    /// True if an operation takes the checkpoint of a step.
    pub fn is_checkpoint(&self, operation: OperationId) -> bool {
        self.snapshots
            .get(&operation.snapshot())
            .is_some_and(|snapshot| snapshot.step().is_some())
    }
}

pub(super) fn open_of(
    state: &State,
    vm: VmId,
    has_kind: impl Fn(OperationKind) -> bool,
) -> Option<&Arc<Operation>> {
    state.operations.values().find(|operation| {
        operation.state == OperationState::Open
            && operation.vm == Some(vm)
            && has_kind(operation.kind)
    })
}

pub(super) fn wrong_state(vm: &Vm, problem: Problem) -> Rejection {
    Rejection::WrongState {
        kind: ObjectKind::Vm,
        name: vm.name.clone(),
        problem,
    }
}

/// The refusal of a command because of a snapshot's state.
pub(super) fn wrong_snapshot_state(snapshot: &Snapshot, problem: Problem) -> Rejection {
    Rejection::WrongState {
        kind: ObjectKind::Snapshot,
        name: snapshot.shown_name(),
        problem,
    }
}

/// Refuses a VM that is not running, or that is being reset, suspended, resumed or moved.
pub(super) fn check_capturable(state: &State, vm: &Vm) -> Result<(), Rejection> {
    check_free(state, vm)?;
    check_whole(state, vm)?;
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
        kind: ObjectKind::Vm,
        name: vm.name.clone(),
        problem,
    })
}

/// Refuses a VM whose guest can learn of a change neither now nor at its next boot.
pub(super) fn check_running_or_stopped(vm: &Vm) -> Result<(), Rejection> {
    let problem = match (vm.power, vm.phase) {
        (Power::Suspended, _) => Problem::Suspended,
        (Power::Stopped { .. }, _)
        | (_, Phase::Stopped | Phase::Failed)
        | (Power::Running, Phase::Running) => return Ok(()),
        (Power::Paused, _) | (_, Phase::Paused) => Problem::PausedNotChangeable,
        (Power::Running, _) => Problem::Starting,
    };
    Err(wrong_state(vm, problem))
}
