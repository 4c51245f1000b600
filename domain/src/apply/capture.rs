//! Starts captures of VMs: for snapshots, and as the first step of forks, suspensions and moves.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    expiry,
    fields::check_note,
    new_operation::{self, NewOperation, Target},
    preconditions::check_capturable,
    replicas, resized, trails,
};
use crate::{
    command::CreateSnapshot,
    features::{HISTORY, RESCUES, SECOND_COPIES},
    ids::{OperationId, SnapshotId, VmId},
    kind::ObjectKind,
    model::{Ha, Life, Millis, Snapshot, State, Vm},
    names,
    owners::{Actor, Captured, Ownership},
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
        note,
    } = command;

    check_note(note)?;
    new_operation::check_id(state, *operation, 0)?;
    names::check_owner("owner", &by.owner)?;
    expiry::check(state, by, &by.owner, now, *lifetime)?;

    let vm = Arc::clone(names::vm(state, by, vm)?);
    check_capturable(state, &vm)?;
    resized::check_capture(state, &vm)?;
    if let Some(name) = name {
        check_name(state, name, &by.owner, None)?;
    }
    state.check_quota(&by.owner, Usage::of_snapshot())?;
    let copies = match replicas {
        0 => BTreeSet::new(),
        count => replicas::of_capture(state, vm.node, *count, candidates)?,
    };

    let new = NewOperation::snapshot(&by.owner, *mode, *expires_at);
    let outcome = begin(state, now, *operation, &vm, name.clone(), new);
    let is_resized = state.resizes_template(&vm) && name.is_none();
    if let Some(snapshot) = state.snapshots.get_mut(&operation.snapshot()) {
        let snapshot = Arc::make_mut(snapshot);
        snapshot.life = *lifetime;
        snapshot.note = note.clone();
        snapshot.replicas = *replicas;
        snapshot.copies = copies;
        snapshot.template.is_resized = is_resized;
    }
    if is_resized {
        resized::reconnect(state, operation.snapshot());
    }
    resized::replace_warm_copies(state, now, &vm, operation.snapshot());
    trails::note_snapshot(state, &vm, operation.snapshot());
    outcome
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
    if (vm.schedule.is_some() || vm.ha != Ha::Off) && state.has_feature(RESCUES) {
        date_before(state, vm.id, now);
    }

    let snapshot = Snapshot {
        id: operation.snapshot(),
        name,
        ownership: Ownership::of(owner),
        vm: Captured::of(vm),
        parent: vm.source.snapshot(),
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
        is_in_bucket: false,
        is_scheduled: false,
        template: Default::default(),
        note: Default::default(),
        boot: state.has_feature(HISTORY).then_some(vm.boot),
        imported: Default::default(),
        unsynced: None,
        last_reset: vm.last_reset,
        was_sandbox: state
            .has_feature(SECOND_COPIES)
            .then_some(vm.serving.sandbox.is_some()),
        trail: trails::of_capture(state, vm),
        checkpoint: None,
        life: Life::Unbounded,
        created_at: now,
    };
    state.snapshots.insert(snapshot.id, Arc::new(snapshot));
}

/// Corrects the times of a VM's snapshots that a wrong clock has put after `now`, and keeps their order. A schedule and a
/// failover would otherwise take them for the newest ones.
fn date_before(state: &mut State, vm: VmId, now: Millis) {
    let own = state.snapshots.captured_from(vm);
    let mut times = Vec::from_iter(own.map(|one| (one.created_at, one.id)));
    times.sort_unstable();

    let mut next = now;
    for (created_at, id) in times.into_iter().rev() {
        if created_at < next {
            break;
        }
        next = next.saturating_sub(1);
        if let Some(snapshot) = state.snapshots.get_mut(&id) {
            Arc::make_mut(snapshot).created_at = next;
        }
    }
}

/// Refuses a snapshot name that is invalid or taken by another snapshot of the owner. `own` is the snapshot to be
/// named, if it exists.
pub(super) fn check_name(
    state: &State,
    name: &str,
    owner: &str,
    own: Option<SnapshotId>,
) -> Result<(), Rejection> {
    names::check_name("name", name)?;
    let is_taken = state.snapshots.managed().any(|snapshot| {
        Some(snapshot.id) != own
            && snapshot.name.as_deref() == Some(name)
            && snapshot.ownership.owner == owner
    });
    if is_taken {
        return Err(Rejection::NameTaken {
            kind: ObjectKind::Snapshot,
            name: name.to_owned(),
        });
    }
    Ok(())
}
