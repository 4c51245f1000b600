//! What the end of a checkpoint, a reset, a suspension or a move changes in its VM.

use std::sync::Arc;

use super::{past, removal, schedule, serving, suspensions, thinning, trails};
use crate::{
    features::{EGRESS, RESUME_ANYWHERE, RUNNING_STEPS},
    ids::{NodeId, OperationId, SnapshotId, VmId},
    model::{
        ChildResult, Millis, Operation, Phase, Power, Snapshot, State, Undo, Vm, VmSource, VmSpec,
    },
    version::SECOND,
};

/// Acts on a finished snapshot if it is a checkpoint.
pub(super) fn was_captured(state: &mut State, now: Millis, id: SnapshotId) {
    let Some(snapshot) = state
        .snapshots
        .get(&id)
        .filter(|one| one.checkpoint.is_some())
    else {
        return;
    };
    let vm = snapshot.vm.vm;

    // For the state that an undo leaves, thinning waits for the reset, whose target it could delete.
    if snapshot.step().is_some() {
        thinning::thin(state, now, vm);
    } else if !state.has_feature(RUNNING_STEPS) {
        trails::change(state, vm, |trail| trail.undone = Some(id));
    }

    // The VM may have been deleted during the capture.
    removal::collect(state, now, Some(id));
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
    if failed && !result.lost_process {
        return;
    }

    let stream_bytes = snapshot.stream_bytes();
    let failure = result.vm_failure(&state.features);
    let keeps_egress = state.has_feature(EGRESS);
    let is_member = state.is_counted_member(vm);
    let reset = past::reset_of(state, vm, snapshot.id);
    let before = state.vms.change(&vm, |vm| {
        if vm.power != Power::Suspended || vm.source != VmSource::Snapshot(snapshot.id) {
            trails::go_back(vm, &snapshot);
            vm.last_reset = reset;
        }
        vm.resumes +=
            u64::from((vm.spec.has_volumes() || is_member) && is_resume(vm, &operation) && !failed);
        let before = std::mem::replace(&mut vm.source, VmSource::Snapshot(operation.snapshot));
        // The request was refused unless this is possible.
        if let Some(mut spec) = spec_after(vm, &snapshot, operation.undo) {
            if keeps_egress {
                spec.set_egress_policy(vm.spec.egress_policy());
            }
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
        vm.continues_from(stream_bytes);

        if operation.boots_disk {
            vm.boots();
        }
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
        vm.failure = failure;
        vm.failed_steps.clone_from(&result.failed_steps);
        vm.ending = None;
        vm.restarts = 0;
        vm.next_start = None;
        vm.rests_from = None;
        before
    });

    if operation.boots_disk {
        trails::note_unlisted_change(state, vm);
    }
    if let Some(undo) = operation.undo {
        trails::note_undo(state, vm, undo);
        schedule::renew_after_undo(state, now, vm);
    }
    if let Some(before) = before {
        removal::collect(state, now, before.snapshot());
    }
    thinning::thin(state, now, vm);
    serving::follow_power(state, now, vm);
}

/// True if a reset continues the guest from where it was suspended.
pub(super) fn is_resume(vm: &Vm, reset: &Operation) -> bool {
    vm.power == Power::Suspended
        && vm.source == VmSource::Snapshot(reset.snapshot)
        && !reset.boots_disk
}

/// Records the result of a suspension. On success the VM has no process and its state is on disk. On failure it
/// continues to run.
pub(super) fn was_suspended(state: &mut State, now: Millis, id: OperationId) {
    let Some(operation) = state.operations.get(&id).map(Arc::clone) else {
        return;
    };

    let has_succeeded = operation
        .results
        .get(&0)
        .is_some_and(|result| result.error.is_empty());
    if has_succeeded && let Some(vm) = operation.vm {
        let moment = state.snapshots.get(&operation.snapshot);
        let stream_bytes = moment.map_or(0, |moment| moment.stream_bytes());
        state.vms.change(&vm, |vm| {
            vm.continues_from(stream_bytes);
            vm.source = VmSource::Snapshot(operation.snapshot);
            vm.power = Power::Suspended;
            vm.phase = Phase::Suspended;
            vm.reported_boot = vm.boot;
            vm.generation += 1;
            vm.reason.clear();
            vm.next_start = None;
        });
        serving::follow_power(state, now, vm);
        if state.version >= SECOND {
            suspensions::replace_earlier(state, now, operation.snapshot);
        }
    }

    // Deletes the snapshot if the suspension failed or the VM was deleted in the meantime.
    removal::collect(state, now, Some(operation.snapshot));
}

/// Keeps the disk of a suspended VM that is stopped. Its node may lack the layers, so the snapshot stays until the node
/// reports the VM as stopped.
pub(super) fn stop_suspended(state: &mut State, now: Millis, vm: &Vm) {
    if !state.has_feature(RESUME_ANYWHERE) {
        return forget_suspension(state, now, vm.id);
    }

    let content = state
        .own_source(vm)
        .and_then(|source| source.content.as_ref());
    let disk = content.map(|content| content.layers.clone());
    state.vms.change(&vm.id, |vm| vm.disk = disk);
}

/// Discards the saved state of a suspended VM that is stopped. Its next start boots from its disk.
pub(super) fn forget_suspension(state: &mut State, now: Millis, vm: VmId) {
    let Some(moment) = state.vms.get(&vm).and_then(|vm| vm.source.snapshot()) else {
        return;
    };
    suspensions::drop_fallback(state, now, moment);

    let before = match state.snapshots.get(&moment).and_then(|found| found.parent) {
        Some(parent) => VmSource::Snapshot(parent),
        None => VmSource::Image,
    };
    state.vms.change(&vm, |vm| vm.source = before);
    removal::collect(state, now, Some(moment));
}

/// Records the result of a completed move: the VM runs on the destination, or has no process if it could not be
/// continued there.
pub(super) fn was_moved(state: &mut State, now: Millis, id: OperationId) {
    let Some(operation) = state.operations.get(&id).map(Arc::clone) else {
        return;
    };
    let has_snapshot = state
        .snapshots
        .get(&operation.snapshot)
        .is_some_and(|snapshot| snapshot.content.is_some());
    if let (Some(vm), Some(result), true) = (operation.vm, operation.results.get(&0), has_snapshot)
    {
        let failure = result.vm_failure(&state.features);
        state.vms.change(&vm, |vm| {
            vm.failure = failure;
            note_moved(vm, &operation, result);
        });
    }
    // A running VM no longer needs the snapshot. A failed one keeps it as its source.
    removal::collect(state, now, Some(operation.snapshot));
}

fn note_moved(vm: &mut Vm, operation: &Operation, result: &ChildResult) {
    vm.reported_boot = vm.boot;
    vm.reason.clone_from(&result.error);
    vm.phase = match (result.error.is_empty(), vm.power) {
        (true, Power::Paused) => Phase::Paused,
        (true, _) => Phase::Running,
        (false, _) => {
            vm.source = VmSource::Snapshot(operation.snapshot);
            Phase::Failed
        }
    };
}

/// Removes a VM from the node's list of VMs that could not be moved.
pub(crate) fn forget_stay(state: &mut State, node: NodeId, vm: VmId) {
    if let Some(node) = state.nodes.get_mut(&node)
        && node
            .drain
            .as_ref()
            .is_some_and(|drain| drain.stays.contains_key(&vm))
        && let Some(drain) = &mut Arc::make_mut(node).drain
    {
        drain.stays.remove(&vm);
    }
}

/// The specification of a VM after a reset. The VM keeps its devices. A snapshot of its own brings back the layers of
/// that time; with another VM's snapshot it keeps its layers. `None` if these are too many.
///
/// An undo takes back only steps, so the VM also keeps its layers and the size of its disk.
pub(super) fn spec_after(vm: &Vm, snapshot: &Snapshot, undo: Option<Undo>) -> Option<VmSpec> {
    let own = &vm.spec.attachments;
    let mut spec = with_settings_of(vm, snapshot);
    spec.attachments.devices = own.devices.clone();
    if snapshot.vm.vm != vm.id || undo.is_some() {
        spec.attachments.layers = spec.attachments.layers.with(own.layers.mounts.clone())?;
    }
    if undo.is_some() {
        spec.disk_bytes = vm.spec.disk_bytes;
    }
    Some(spec)
}

/// The specification of a snapshot from which `vm` continues, with the VM's own size, volumes and rate limits. So a
/// snapshot never brings rights, nor a size that the quota has not allowed.
pub(super) fn with_settings_of(vm: &Vm, snapshot: &Snapshot) -> VmSpec {
    let mut spec = snapshot.spec.clone();
    if spec.can_take_size_of(&vm.spec) {
        spec.set_size(vm.spec.size());
    }
    spec.rates = vm.spec.rates;
    spec.checkpoints = vm.spec.checkpoints;
    spec.attachments
        .volumes
        .clone_from(&vm.spec.attachments.volumes);
    spec
}
