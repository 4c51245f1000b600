//! Resets VMs to snapshots, suspends them to disk and resumes them.
//!
//! The source of a suspended VM is the snapshot of its last state. Resuming is a reset to that snapshot.

use std::sync::Arc;

use super::{
    capture,
    completion::spec_after,
    devices,
    fields::invalid,
    layers,
    new_operation::{self, NewOperation, Target},
    preconditions::{self, check_free, check_not_captured, open_of, wrong_state},
};
use crate::{
    command::{ResetVm, SuspendVm},
    ids::VmId,
    kind::ObjectKind,
    model::{
        CaptureMode, DrainHow, Layers, Millis, OperationKind, Phase, Power, Snapshot, State, Vm,
        VmSource, VmSpec,
    },
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection},
    version::SECOND,
};

pub(super) fn reset(state: &mut State, by: &Actor, now: Millis, command: &ResetVm) -> Outcome {
    let ResetVm {
        operation,
        vm,
        paused,
        expires_at,
        ..
    } = command;

    // The operation has one derived child id. It names the process that replaces the VM's current one.
    new_operation::check_id(state, *operation, 1)?;
    let vm = Arc::clone(names::vm(state, by, vm)?);
    vm.check_ruled_by(by)?;
    check_free(state, &vm)?;

    let snapshot = target_snapshot(state, by, &vm, command)?;
    check_held(state, &vm, &snapshot)?;
    if vm.phase == Phase::Pending {
        return Err(wrong_state(&vm, Problem::Pending));
    }
    check_not_captured(state, &vm, by)?;
    devices::check_free(state, &vm)?;
    spec_after(&vm, &snapshot).ok_or_else(layers::too_many)?;
    if !vm.counts_as_running() {
        state.check_quota(&vm.ownership.owner, Usage::of_running(&vm))?;
    }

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
    let outcome = new_operation::begin(state, now, *operation, target, new);
    state.vms.change(&vm.id, |vm| vm.is_going_back = true);
    outcome
}

/// The snapshot that the command names, or else the one that holds the suspended VM.
fn target_snapshot(
    state: &State,
    by: &Actor,
    vm: &Vm,
    command: &ResetVm,
) -> Result<Arc<Snapshot>, Rejection> {
    match (&command.to, vm.source, vm.power) {
        (Some((snapshot, of)), _, _) => {
            let found = names::snapshot_of(state, by, snapshot, of.as_deref())?;
            check_fits(state.version, vm, found)?;
            Ok(Arc::clone(found))
        }
        (None, VmSource::Snapshot(id), Power::Suspended) => {
            let found = state.snapshots.get(&id).map(Arc::clone);
            found.ok_or_else(|| names::not_found(ObjectKind::Snapshot, &id.to_string()))
        }
        (None, _, _) => Err(wrong_state(vm, Problem::NotSuspended)),
    }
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
        let next = (boot > vm.boot)
            .then(|| self.spec_after_reset(vm))
            .flatten();
        next.as_ref().unwrap_or(&vm.spec).attachments.layers.clone()
    }

    /// The specification that a VM will have after its open reset, if it has one.
    fn spec_after_reset(&self, vm: &Vm) -> Option<VmSpec> {
        let reset = open_of(self, vm.id, |kind| kind == OperationKind::Reset)?;
        spec_after(vm, self.snapshots.get(&reset.snapshot)?)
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
    preconditions::check_capturable(state, &vm)?;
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

/// Refuses a snapshot of a different machine: other image, size, machine type or group member.
///
/// Since version 2, the snapshot's disk may be smaller. A larger disk is refused, because only a resize checks the
/// quota.
pub(super) fn check_fits(version: u32, vm: &Vm, snapshot: &Snapshot) -> Result<(), Rejection> {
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

    if !is_same_machine(version, &vm.spec, &snapshot.spec) {
        let problem = Problem::OtherMachine {
            vm: vm.name.clone(),
        };
        return Err(invalid("snapshot", problem));
    }
    if snapshot.spec.disk_bytes > vm.spec.disk_bytes {
        let problem = Problem::LargerDisk {
            vm: vm.name.clone(),
            bytes: snapshot.spec.disk_bytes,
        };
        return Err(invalid("snapshot", problem));
    }
    Ok(())
}

/// True if two specifications describe the same virtual hardware. From version 2 on, disks may differ in size.
fn is_same_machine(version: u32, one: &VmSpec, other: &VmSpec) -> bool {
    let disks_match = if version >= SECOND {
        (one.disk_bytes > 0) == (other.disk_bytes > 0)
    } else {
        one.disk_bytes == other.disk_bytes
    };
    disks_match
        && one.image == other.image
        && one.cpus == other.cpus
        && one.memory_bytes == other.memory_bytes
        && one.machine == other.machine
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
        kind: ObjectKind::Snapshot,
        name: snapshot.shown_name(),
        problem,
    })
}
