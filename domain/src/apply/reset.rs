//! Resets VMs to snapshots, suspends them to disk and resumes them.
//!
//! The source of a suspended VM is the snapshot of its last state. Resuming is a reset to that snapshot.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    boot_disk, capture,
    completion::{is_resume, spec_after},
    devices,
    fields::invalid,
    group_places, isolation, layers,
    new_operation::{self, NewOperation, Target},
    preconditions::{self, check_free, check_not_captured, open_of, wrong_state},
    relocation, rescue,
};
use crate::{
    command::{Candidate, ResetVm, SuspendVm},
    features::{RELEASE_0_8, RESUME_ANYWHERE},
    ids::VmId,
    kind::ObjectKind,
    model::{
        AppLayers, CaptureMode, DrainHow, Ha, Millis, OperationKind, OperationPurpose, Phase,
        Power, Snapshot, State, Undo, Vm, VmSource, VmSpec,
    },
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection},
    version::SECOND,
};

pub(super) fn reset(state: &mut State, by: &Actor, now: Millis, command: &ResetVm) -> Outcome {
    let ResetVm {
        operation,
        vm,
        paused,
        expires_at,
        candidates,
        ..
    } = command;

    // The operation has one derived child id. It names the process that replaces the VM's current one.
    new_operation::check_id(state, *operation, 1)?;
    let vm = Arc::clone(names::vm(state, by, vm)?);
    vm.check_ruled_by(by)?;
    check_free(state, &vm)?;
    group_places::check_together(state, &vm)?;

    let snapshot = target_snapshot(state, by, &vm, command)?;
    check_held(state, &vm, &snapshot)?;
    if vm.phase == Phase::Pending {
        return Err(wrong_state(&vm, Problem::Pending));
    }
    check_not_captured(state, &vm, by)?;
    if let Some(undo) = command.undo {
        check_undo(state, &vm, undo)?;
    }
    if !candidates.is_empty() {
        check_reachable(state, &vm, &snapshot, candidates)?;
    }
    let boots_disk = command.boots_disk || (command.to.is_none() && vm.serving.boots_on_resume());
    boot_disk::check(state, &snapshot, boots_disk, *paused, candidates)?;
    if command.to.is_some() {
        isolation::check_reset(state, &vm, &snapshot, boots_disk)?;
        if command.undo.is_none() {
            check_foreign(state, &vm, &snapshot)?;
        }
    }

    let is_tentative = vm.power == Power::Suspended && !candidates.is_empty();
    let node = if is_tentative {
        relocation::choose_node(state, now, &vm, &snapshot, boots_disk, candidates)?
    } else {
        vm.node
    };
    if node == vm.node {
        devices::check_free(state, &vm)?;
    }
    spec_after(&vm, &snapshot, command.undo).ok_or_else(layers::too_many)?;
    rescue::check_running_quota(state, &vm)?;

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
        node,
    };
    relocation::relocate(state, now, &vm, node);
    let outcome = new_operation::begin(state, now, *operation, target, new);
    state.vms.change(&vm.id, |vm| vm.is_going_back = true);
    if boots_disk {
        boot_disk::mark(state, *operation);
    }
    if command.to.is_none() {
        new_operation::set_purpose(state, *operation, OperationPurpose::Resume);
    }
    if let Some(operation) = state.operations.get_mut(operation).map(Arc::make_mut) {
        operation.undo = command.undo;
        if is_tentative {
            operation.tentative = Some(BTreeSet::new());
        }
    }
    outcome
}

/// Refuses a reset that would hand a VM's volumes or secrets to the programs of another owner. The user of a fork has chosen
/// them for the programs of its parent.
fn check_foreign(state: &State, vm: &Vm, snapshot: &Snapshot) -> Result<(), Rejection> {
    let owners = [&snapshot.ownership.owner, &snapshot.vm.owner];
    let is_foreign = owners.iter().any(|other| **other != vm.ownership.owner);
    let parent = vm.parent.as_ref().map(|parent| parent.vm);
    let is_known = [Some(vm.id), parent].contains(&Some(snapshot.vm.vm));
    let has_access = vm.spec.present_volumes().next().is_some()
        || vm.has_secrets
        || !vm.spec.egress_policy().headers.is_empty();

    if is_foreign && !is_known && has_access && state.has_feature(RELEASE_0_8) {
        return Err(wrong_state(vm, Problem::ForeignPrograms));
    }
    Ok(())
}

/// Refuses an undo that would lose a step: one that began after the target was chosen, or all that a redo should restore.
fn check_undo(state: &State, vm: &Vm, undo: Undo) -> Result<(), Rejection> {
    let steps_begun = vm.trail.as_ref().map_or(0, |trail| trail.steps_begun);
    let has_lost_saved = undo
        .saved
        .is_some_and(|saved| !state.snapshots.contains_key(&saved));
    if steps_begun != undo.steps_begun || has_lost_saved {
        return Err(wrong_state(vm, Problem::ChangedDuringUndo));
    }
    Ok(())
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
            check_memory(vm, found)?;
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

    /// Like [`Self::is_switching`], but false for a resume that another node can still take over.
    pub fn awaits_own_node(&self, vm: VmId) -> bool {
        let open = open_of(self, vm, |kind| {
            matches!(kind, OperationKind::Reset | OperationKind::Suspend)
        });
        open.is_some_and(|operation| !operation.is_tentative())
    }

    /// The layers of a VM in a boot. During a reset, the guest of the next boot runs before the VM has its new layers.
    pub fn layers_in(&self, vm: &Vm, boot: u64) -> AppLayers {
        let next = (boot > vm.boot)
            .then(|| self.spec_after_reset(vm))
            .flatten();
        next.as_ref().unwrap_or(&vm.spec).attachments.layers.clone()
    }

    /// The [incarnation](Vm::incarnation) of a VM in a boot, which may be the next one as in [`Self::layers_in`].
    pub fn incarnation_in(&self, vm: &Vm, boot: u64) -> u64 {
        if boot <= vm.boot {
            return vm.incarnation();
        }

        let reset = open_of(self, vm.id, |kind| kind == OperationKind::Reset);
        let continues = reset.is_some_and(|reset| is_resume(vm, reset));
        vm.incarnation() + u64::from(!continues)
    }

    /// The specification that a VM will have after its open reset, if it has one.
    pub fn spec_after_reset(&self, vm: &Vm) -> Option<VmSpec> {
        let reset = open_of(self, vm.id, |kind| kind == OperationKind::Reset)?;
        spec_after(vm, self.snapshots.get(&reset.snapshot)?, reset.undo)
    }
}

pub(super) fn suspend(state: &mut State, by: &Actor, now: Millis, command: &SuspendVm) -> Outcome {
    let SuspendVm {
        operation,
        vm,
        mode,
        expires_at,
        boots_on_resume,
        ..
    } = command;
    new_operation::check_id(state, *operation, 1)?;
    let vm = Arc::clone(names::vm(state, by, vm)?);
    vm.check_ruled_by(by)?;
    preconditions::check_capturable(state, &vm)?;
    preconditions::check_no_checkpoint(state, &vm)?;
    let is_rescue = command.is_rescue && vm.ha != Ha::Off;
    if !is_rescue {
        rescue::check_snapshot_quota(state, &vm)?;
    }
    boot_disk::set_for_resume(state, &vm, *boots_on_resume)?;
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
    // A protected VM would run again after a power failure, so it must after a notice, too.
    let rests = drain.is_some_and(|drain| matches!(drain.how, DrainHow::Rest { .. }))
        || is_rescue
        || vm.ha != Ha::Off && *by == Actor::cluster() && rescue::is_racing(state, now, &vm);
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

/// Refuses a VM's own snapshot from before it lost memory. The VM keeps its size, and that guest may need more.
fn check_memory(vm: &Vm, snapshot: &Snapshot) -> Result<(), Rejection> {
    let bytes = snapshot.spec.memory_bytes;
    if snapshot.vm.vm == vm.id && bytes > vm.spec.memory_bytes {
        return Err(invalid(
            "snapshot",
            Problem::MoreMemory {
                vm: vm.name.clone(),
                bytes,
            },
        ));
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
        && other.can_take_size_of(one)
        && one.machine == other.machine
        && one.screen == other.screen
}

/// Refuses a snapshot that neither the bucket nor an online node has. A VM that cannot leave its node may wait for it.
pub(super) fn check_reachable(
    state: &State,
    vm: &Vm,
    snapshot: &Snapshot,
    online: &[Candidate],
) -> Result<(), Rejection> {
    let is_local = vm.power != Power::Suspended && snapshot.nodes.contains(&vm.node);
    if is_local
        || snapshot.is_in_bucket
        || online.iter().any(|one| snapshot.nodes.contains(&one.node))
    {
        return Ok(());
    }

    let nodes = snapshot
        .nodes
        .iter()
        .map(|node| state.node_name(*node))
        .collect();
    Err(wrong_state(vm, Problem::CopiesOffline { nodes }))
}

/// Refuses a snapshot that is incomplete or lost. Older agents also need it on the VM's node.
fn check_held(state: &State, vm: &Vm, snapshot: &Snapshot) -> Result<(), Rejection> {
    let problem = if snapshot.content.is_none() {
        Problem::CaptureIncomplete
    } else if snapshot.nodes.contains(&vm.node) {
        return Ok(());
    } else if snapshot.is_lost() {
        Problem::SnapshotLost {
            reason: snapshot.lost.clone(),
        }
    } else if state.has_feature(RESUME_ANYWHERE) {
        return Ok(());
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
