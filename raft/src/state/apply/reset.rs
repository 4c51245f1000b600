//! Resets VMs to snapshots, suspends them to disk and resumes them.
//!
//! The source of a suspended VM is the snapshot of its last state. Resuming is a reset to that snapshot.

use std::sync::Arc;

use super::{
    capture, devices, invalid, layers,
    new_operation::{self, NewOperation, Target},
    removal, serving,
};
use crate::state::{
    command::{ResetVm, SuspendVm},
    ids::{OperationId, SnapshotId, VmId},
    kind::Kind,
    model::{
        CaptureMode, DrainHow, Layers, Millis, Operation, OperationKind, OperationState, Phase,
        Power, Snapshot, Source, State, Vm, VmSpec,
    },
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection},
};
use crate::version::SECOND;

pub(super) fn reset(state: &mut State, by: &Actor, now: Millis, command: &ResetVm) -> Outcome {
    let ResetVm {
        operation,
        vm,
        to,
        paused,
        expires_at,
    } = command;
    // The operation has one derived child id. It names the process that replaces the VM's current one.
    new_operation::check_id(state, *operation, 1)?;
    let vm = Arc::clone(names::vm(state, by, vm)?);
    vm.check_ruled_by(by)?;
    check_free(state, &vm)?;
    let snapshot = match (to, vm.source, vm.power) {
        (Some((snapshot, of)), _, _) => {
            let found = Arc::clone(names::snapshot_of(state, by, snapshot, of.as_deref())?);
            check_fits(state.version, &vm, &found)?;
            found
        }
        (None, Source::Snapshot(id), Power::Suspended) => {
            let found = state.snapshots.get(&id);
            Arc::clone(found.ok_or_else(|| names::not_found(Kind::Snapshot, &id.to_string()))?)
        }
        (None, _, _) => return Err(wrong_state(&vm, Problem::NotSuspended)),
    };
    check_held(state, &vm, &snapshot)?;
    if vm.phase == Phase::Pending {
        return Err(wrong_state(&vm, Problem::Pending));
    }
    check_not_captured(state, &vm, by)?;
    devices::check_free(state, &vm)?;
    spec_after(&vm, &snapshot).ok_or_else(layers::too_many)?;
    let new = NewOperation {
        kind: OperationKind::Reset,
        mode: CaptureMode::Auto,
        owner: vm.ownership.owner.clone(),
        count: 1,
        paused: *paused,
        to: None,
        expires_at: *expires_at,
        group: None,
    };
    let target = Target {
        vm: Some(vm.id),
        snapshot: snapshot.id,
        node: vm.node,
    };
    if !vm.counts_as_running() {
        state.check_quota(&vm.ownership.owner, Usage::of_running(&vm))?;
    }
    let outcome = new_operation::begin(state, now, *operation, target, new);
    state.vms.change(&vm.id, |vm| vm.is_going_back = true);
    outcome
}

/// The specification of a VM after a reset. The VM keeps its devices. A snapshot of its own brings back the layers of that
/// time; with another VM's snapshot it keeps its layers. `None` if these are too many.
fn spec_after(vm: &Vm, snapshot: &Snapshot) -> Option<VmSpec> {
    let (own, mut spec) = (&vm.spec.attachments, snapshot.spec.clone());
    spec.attachments.devices = own.devices.clone();
    if snapshot.vm.vm != vm.id {
        spec.attachments.layers = spec.attachments.layers.with(own.layers.mounts.clone())?;
    }
    Some(spec)
}

impl State {
    /// True while any operation works on a VM.
    pub fn has_operation(&self, vm: VmId) -> bool {
        open_of(self, vm, |_| true).is_some()
    }

    /// True while a VM is being reset, suspended or resumed.
    pub fn is_switching(&self, vm: VmId) -> bool {
        open_of(self, vm, |kind| {
            matches!(kind, OperationKind::Reset | OperationKind::Suspend)
        })
        .is_some()
    }

    /// The layers of a VM in a boot. During a reset, the guest of the next boot runs before the VM has its new layers.
    pub fn layers_in(&self, vm: &Vm, boot: u64) -> Layers {
        let after_reset = || {
            let reset = open_of(self, vm.id, |kind| kind == OperationKind::Reset)?;
            spec_after(vm, self.snapshots.get(&reset.snapshot)?)
        };
        let next = (boot > vm.boot).then(after_reset).flatten();
        next.as_ref().unwrap_or(&vm.spec).attachments.layers.clone()
    }
}

pub(super) fn suspend(state: &mut State, by: &Actor, now: Millis, command: &SuspendVm) -> Outcome {
    let SuspendVm {
        operation,
        vm,
        mode,
        expires_at,
    } = command;
    new_operation::check_id(state, *operation, 1)?;
    let vm = Arc::clone(names::vm(state, by, vm)?);
    vm.check_ruled_by(by)?;
    capture::check_capturable(state, &vm)?;
    state.check_quota(&vm.ownership.owner, Usage::of_snapshot())?;
    let new = NewOperation {
        kind: OperationKind::Suspend,
        mode: *mode,
        owner: vm.ownership.owner.clone(),
        count: 1,
        paused: true,
        to: None,
        expires_at: *expires_at,
        group: None,
    };
    let outcome = capture::begin(state, now, *operation, &vm, None, new);
    let drain = state
        .nodes
        .get(&vm.node)
        .and_then(|node| node.drain.as_ref());
    let rests = drain.is_some_and(|drain| matches!(drain.how, DrainHow::Rest { .. }));
    state
        .vms
        .change(&vm.id, |vm| vm.rests_from = rests.then_some(vm.power));
    outcome
}

/// Refuses a VM that is being reset, suspended, resumed or moved.
pub(super) fn check_free(state: &State, vm: &Vm) -> Result<(), Rejection> {
    let exclusive = |kind| {
        matches!(
            kind,
            OperationKind::Reset | OperationKind::Suspend | OperationKind::Move
        )
    };
    match open_of(state, vm.id, exclusive) {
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

/// Refuses a VM that is being captured.
pub(super) fn check_not_captured(state: &State, vm: &Vm, by: &Actor) -> Result<(), Rejection> {
    let Some(under_way) = open_of(state, vm.id, |_| true) else {
        return Ok(());
    };
    let problem = match under_way.is_seen_by(by) {
        true => Problem::BeingCaptured {
            operation: under_way.id,
        },
        false => Problem::BeingCapturedByOther,
    };
    Err(wrong_state(vm, problem))
}

fn open_of(
    state: &State,
    vm: VmId,
    wanted: impl Fn(OperationKind) -> bool,
) -> Option<&Arc<Operation>> {
    state.operations.values().find(|operation| {
        operation.state == OperationState::Open
            && operation.vm == Some(vm)
            && wanted(operation.kind)
    })
}

/// Refuses a snapshot of a different machine: other image, size, machine type or group member.
///
/// Since version 2, the snapshot's disk may be smaller. A larger disk is refused, because only a resize checks the quota.
pub(super) fn check_fits(version: u32, vm: &Vm, snapshot: &Snapshot) -> Result<(), Rejection> {
    let machine = |spec: &VmSpec| {
        (
            spec.image,
            spec.cpus,
            spec.memory_bytes,
            match version >= SECOND {
                true => u64::from(spec.disk_bytes > 0),
                false => spec.disk_bytes,
            },
            spec.machine,
        )
    };
    if let Some(group) = &vm.group
        && snapshot.member != Some(group.number)
    {
        let problem = Problem::OtherMember {
            number: group.number,
            vm: vm.name.clone(),
            group: group.name.clone(),
        };
        return Err(invalid("snapshot", problem));
    }
    if machine(&vm.spec) == machine(&snapshot.spec) {
        if snapshot.spec.disk_bytes > vm.spec.disk_bytes {
            let problem = Problem::LargerDisk {
                vm: vm.name.clone(),
                bytes: snapshot.spec.disk_bytes,
            };
            return Err(invalid("snapshot", problem));
        }
        return Ok(());
    }
    Err(invalid(
        "snapshot",
        Problem::OtherMachine {
            vm: vm.name.clone(),
        },
    ))
}

/// Refuses a snapshot that the VM's node does not hold.
fn check_held(state: &State, vm: &Vm, snapshot: &Snapshot) -> Result<(), Rejection> {
    let problem = if snapshot.content.is_none() {
        Problem::CaptureIncomplete
    } else if snapshot.nodes.contains(&vm.node) {
        return Ok(());
    } else if snapshot.nodes.is_empty() {
        Problem::SnapshotLost {
            reason: snapshot.lost.clone(),
        }
    } else {
        let node = state.nodes.get(&vm.node).map(|node| node.name.as_str());
        Problem::SnapshotElsewhere {
            node: node.unwrap_or("?").to_owned(),
            vm: vm.name.clone(),
        }
    };
    Err(Rejection::WrongState {
        kind: Kind::Snapshot,
        name: snapshot.shown_name(),
        problem,
    })
}

pub(super) fn wrong_state(vm: &Vm, problem: Problem) -> Rejection {
    Rejection::WrongState {
        kind: Kind::Vm,
        name: vm.name.clone(),
        problem,
    }
}

/// Records the result of a reset. On success the VM continues from the snapshot. On failure it is unchanged, or has no
/// process if the old one had already been ended.
pub(super) fn was_reset(state: &mut State, now: Millis, id: OperationId) {
    let Some(operation) = state.operations.get(&id).map(Arc::clone) else {
        return;
    };
    let (Some(vm), Some(result)) = (operation.vm, operation.results.get(&0)) else {
        return;
    };
    let failed = !result.error.is_empty();
    let Some(snapshot) = state.snapshots.get(&operation.snapshot).map(Arc::clone) else {
        return;
    };
    if failed && !result.gave_way {
        return;
    }
    let stream_bytes = snapshot.stream_bytes();
    let before = state.vms.change(&vm, |vm| {
        let before = std::mem::replace(&mut vm.source, Source::Snapshot(operation.snapshot));
        // The request was refused unless this is possible.
        if let Some(spec) = spec_after(vm, &snapshot) {
            vm.spec = spec;
        }
        vm.disk = None;
        vm.lineage = snapshot.lineage;
        vm.family = match &snapshot.family {
            // A snapshot from another owner starts a new family: that owner's `self_fork` limit does not apply to this
            // VM.
            Some(_) if snapshot.vm.owner != vm.ownership.owner => Some(vm.id),
            family => *family,
        };
        vm.goes_on_from(stream_bytes);
        vm.boot += 1;
        vm.reported_boot = vm.boot;
        vm.generation += 1;
        vm.power = match (failed, operation.paused) {
            (false, true) => Power::Paused,
            _ => Power::Running,
        };
        vm.phase = match (failed, operation.paused) {
            (true, _) => Phase::Failed,
            (false, true) => Phase::Paused,
            (false, false) => Phase::Running,
        };
        vm.reason.clone_from(&result.error);
        vm.failed_steps.clone_from(&result.failed_steps);
        (vm.ending, vm.restarts, vm.next_start) = (None, 0, None);
        vm.rests_from = None;
        before
    });
    if let Some(before) = before {
        collect_source(state, now, before);
    }
    serving::follow_power(state, now, vm);
}

/// Records the result of a suspension. On success the VM has no process and its state is on disk. On failure it
/// continues to run.
pub(super) fn was_suspended(state: &mut State, now: Millis, id: OperationId) {
    let Some(operation) = state.operations.get(&id).map(Arc::clone) else {
        return;
    };
    let done = |result: &crate::state::ChildResult| result.error.is_empty();
    if operation.results.get(&0).is_some_and(done)
        && let Some(vm) = operation.vm
    {
        let moment = state.snapshots.get(&operation.snapshot);
        let stream_bytes = moment.map_or(0, |moment| moment.stream_bytes());
        state.vms.change(&vm, |vm| {
            vm.goes_on_from(stream_bytes);
            vm.source = Source::Snapshot(operation.snapshot);
            vm.power = Power::Suspended;
            vm.phase = Phase::Suspended;
            vm.reported_boot = vm.boot;
            vm.generation += 1;
            vm.reason.clear();
            vm.next_start = None;
        });
        serving::follow_power(state, now, vm);
        if state.version >= SECOND {
            replace_earlier_moment(state, now, operation.snapshot);
        }
    }
    // Deletes the snapshot if the suspension failed or the VM was deleted in the meantime.
    removal::collect(state, now, Some(operation.snapshot));
}

/// Lets a suspension take the place of the VM's previous one in the tree of snapshots. Otherwise a VM that sleeps often
/// would keep all of its suspensions. Each snapshot names all files that it needs.
fn replace_earlier_moment(state: &mut State, now: Millis, id: SnapshotId) {
    let earlier = state.snapshots.get(&id).and_then(|moment| {
        let parent = state.snapshots.get(&moment.parent?)?;
        (parent.vm.vm == moment.vm.vm && parent.name.is_none()).then(|| Arc::clone(parent))
    });
    if let (Some(earlier), Some(moment)) = (earlier, state.snapshots.get_mut(&id)) {
        Arc::make_mut(moment).parent = earlier.parent;
        removal::collect(state, now, Some(earlier.id));
    }
}

/// Discards the saved state of a suspended VM that is stopped. Its next start boots from its disk.
pub(super) fn forget_moment(state: &mut State, now: Millis, vm: VmId) {
    let Some(moment) = state.vms.get(&vm).and_then(|vm| match vm.source {
        Source::Image => None,
        Source::Snapshot(id) => Some(id),
    }) else {
        return;
    };
    let before = match state.snapshots.get(&moment).and_then(|found| found.parent) {
        Some(parent) => Source::Snapshot(parent),
        None => Source::Image,
    };
    state.vms.change(&vm, |vm| vm.source = before);
    removal::collect(state, now, Some(moment));
}

fn collect_source(state: &mut State, now: Millis, source: Source) {
    let from: Option<SnapshotId> = match source {
        Source::Image => None,
        Source::Snapshot(id) => Some(id),
    };
    removal::collect(state, now, from);
}
