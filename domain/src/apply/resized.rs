//! The part of forks and captures that concerns [resized snapshots](crate::resized).

use std::sync::Arc;

use super::{egress, preconditions::wrong_state, removal};
use crate::{
    egress::{Policy, Scope},
    features::RELEASE_0_8,
    ids::SnapshotId,
    model::{Life, Millis, Snapshot, State, Trail, Vm, VmSource},
    problem::Problem,
    resized::RESIZED_TTL,
    response::Rejection,
};

/// Lets a new fork start from another snapshot: a warm copy in place of its template, or the reverse. Its history must
/// begin there too, because that is the base of its diffs.
pub(super) fn change_source(fork: &mut Vm, source: SnapshotId) {
    fork.source = VmSource::Snapshot(source);
    if fork.trail.is_some() {
        fork.trail = Some(Trail::to(Some(source)).into());
    }
}

/// Takes all connections from a fork that resizes its template.
pub(super) fn isolate(state: &State, vm: &mut Vm) {
    if state.resizes_template(vm) {
        vm.spec.set_egress_policy(Arc::new(Policy::of(Scope::None)));
        vm.spec.publish.clear();
    }
}

/// Gives the capture of such a fork the connections that [`isolate`] has taken. The histories of VMs lead to this
/// snapshot, so users fork it too.
pub(super) fn reconnect(state: &mut State, id: SnapshotId) {
    let Some(copy) = state.snapshots.get(&id) else {
        return;
    };
    let template = copy.parent.and_then(|id| state.snapshots.get(&id));
    let Some(template) = template.filter(|_| state.has_feature(RELEASE_0_8)) else {
        return;
    };

    let owner = &copy.ownership.owner;
    let mut inherited = template.spec.clone().for_owner(owner);
    if template.ownership.owner != *owner || template.vm.owner != *owner {
        egress::narrow_foreign(state, &mut inherited);
    }

    let mut copy = Snapshot::clone(copy);
    copy.spec.set_egress_policy(inherited.egress_policy());
    copy.spec.publish = inherited.publish;
    state.snapshots.insert(id, Arc::new(copy));
}

/// Refuses to capture such a fork unless it differs from a template only in its size.
pub(super) fn check_capture(state: &State, vm: &Vm) -> Result<(), Rejection> {
    let template = match vm.source {
        VmSource::Snapshot(id) => state.snapshots.get(&id),
        VmSource::Image => None,
    };
    let fits = template.is_some_and(|template| {
        (template.can_be_resized_ahead(state)
            || template.can_run_ahead(state) && state.has_feature(RELEASE_0_8))
            && state.may_keep_copy(template, &vm.ownership.owner)
            && vm.boot == 1
            && vm.spec.disk_bytes == template.spec.disk_bytes
            && vm.spec.attachments == template.spec.attachments
    });

    if state.resizes_template(vm) && !fits {
        return Err(wrong_state(vm, Problem::DiffersFromTemplate));
    }
    Ok(())
}

/// Lets the warm copies and resized snapshots end whose owners may no longer use their templates.
pub(crate) fn release_unshared(state: &mut State, now: Millis) {
    let unshared = state.snapshots.managed().filter(|copy| {
        let template = copy.parent.and_then(|id| state.snapshots.get(&id));
        copy.template.is_resized
            && template
                .is_some_and(|template| !state.may_keep_copy(template, &copy.ownership.owner))
    });
    let unshared = unshared.map(|copy| copy.id).collect();
    removal::release_derived(state, now, unshared);
}

/// Lets the earlier warm copies end that the capture of `vm` replaces. Their fork servers are gone.
pub(super) fn replace_warm_copies(state: &mut State, now: Millis, vm: &Vm, new: SnapshotId) {
    let Some(template) = state.template_of_warm(new) else {
        return;
    };
    let all = state.warm_copies(template.id, &vm.ownership.owner, vm.node);
    let earlier = all.map(|one| one.id).filter(|id| *id != new).collect();
    removal::release_derived(state, now, earlier);
}

/// Keeps a resized snapshot that is forked. Most forks change nothing.
pub(super) fn note_use(state: &mut State, now: Millis, id: SnapshotId) {
    let ends_soon = state.snapshots.get(&id).is_some_and(|snapshot| {
        snapshot.template.is_resized && matches!(snapshot.life, Life::Until(end) if end.saturating_sub(now) < RESIZED_TTL / 2)
    });
    if ends_soon && let Some(snapshot) = state.snapshots.get_mut(&id) {
        Arc::make_mut(snapshot).life = Life::Until(now.saturating_add(RESIZED_TTL));
    }
}
