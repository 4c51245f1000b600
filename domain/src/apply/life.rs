//! Lifetimes of objects: leases, and the deletion of expired objects.

use std::{collections::BTreeSet, sync::Arc};

use super::{expiry::check, fields::invalid, operation, removal, rescue, schedule, vm};
use crate::{
    command::ObjectName,
    features::RELEASE_0_8,
    ids::{BuildId, LeaseId, SnapshotId, VmId},
    kind::ObjectKind,
    model::{BuildState, Lease, Life, Millis, OperationKind, Overdue, State, WORKTREE_LABEL},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Permitted durations of a lease in milliseconds. A shorter lease could expire during the election of a leader.
pub(super) const LEASE_TTL: std::ops::RangeInclusive<Millis> = 10_000..=24 * 3_600_000;
/// Maximum number of leases of an owner.
const MAX_LEASES: usize = 1_000;
/// Failure reason for a capture whose snapshot has expired.
const TOO_LATE: &str = "its snapshot was not to be kept for longer";

pub(super) fn create(
    state: &mut State,
    by: &Actor,
    now: Millis,
    id: LeaseId,
    ttl: Millis,
) -> Outcome {
    names::check_owner("owner", &by.owner)?;
    if !LEASE_TTL.contains(&ttl) {
        return Err(invalid("ttl", Problem::BadLeaseTtl));
    }
    if state.leases.contains_key(&id) {
        return Err(removal::id_taken(ObjectKind::Lease, id));
    }
    let own = state
        .leases
        .values()
        .filter(|lease| lease.owner == by.owner);
    if own.count() >= MAX_LEASES {
        return Err(Rejection::OverQuota {
            owner: by.owner.clone(),
            exceeded: vec![Problem::TooManyLeases { max: MAX_LEASES }],
        });
    }
    let lease = Lease {
        owner: by.owner.clone(),
        ttl,
        expires_at: now.saturating_add(ttl),
        created_at: now,
        lock: None,
    };
    state.leases.insert(id, lease);
    Ok(Response::Lease(id))
}

pub(super) fn renew(state: &mut State, by: &Actor, now: Millis, lease: &str) -> Outcome {
    let id = names::lease(state, by, lease)?.0;
    if let Some(lease) = state.leases.get_mut(&id) {
        let end = now.saturating_add(lease.ttl);
        lease.expires_at = lease.expires_at.max(end);
    }
    Ok(Response::Lease(id))
}

/// Exchanges the lock of a lease.
pub(super) fn lock(state: &mut State, by: &Actor, lease: &str, lock: Option<&str>) -> Outcome {
    let id = names::lease(state, by, lease)?.0;
    if let Some(name) = lock {
        names::check_name("lock", name)?;
        if !state.can_lock(id, name) {
            return Err(Rejection::NameTaken {
                kind: ObjectKind::Lock,
                name: name.to_owned(),
            });
        }
    }
    if let Some(lease) = state.leases.get_mut(&id) {
        lease.lock = lock.map(str::to_owned);
    }
    Ok(Response::Lease(id))
}

/// Removes the record of a lease. Its build ends, if it has one.
fn remove_lease(state: &mut State, now: Millis, id: LeaseId) {
    state.leases.remove(&id);
    if let Some(build) = state
        .builds
        .get_mut(&BuildId(id.0))
        .filter(|build| !build.has_ended())
    {
        let build = Arc::make_mut(build);
        let has_started = build.state == BuildState::Running;
        build.state = BuildState::Expired { has_started };
        build.ended_at = Some(now);
    }
}

/// Ends a lease and deletes the objects bound to it. Does nothing if the lease has ended.
pub(super) fn end_lease(state: &mut State, now: Millis, id: LeaseId) {
    remove_lease(state, now, id);
    let overdue = Overdue {
        vms: state.vms.leased(id).collect(),
        snapshots: of_snapshots(state, |life| life == Life::Leased(id)),
        ..Overdue::default()
    };
    remove(state, now, overdue);
}

pub(super) fn set(
    state: &mut State,
    by: &Actor,
    now: Millis,
    object: &ObjectName,
    life: Life,
) -> Outcome {
    match object {
        ObjectName::Image(_) => Err(invalid("object", Problem::ImageHasNoLifetime)),
        ObjectName::Volume(_) => Err(invalid("object", Problem::VolumeHasNoLifetime)),
        ObjectName::Vm(name) => {
            let vm = names::vm(state, by, name)?;
            vm.check_ruled_by(by)?;
            let id = vm.id;
            check(state, by, &vm.ownership.owner, now, life)?;
            state.vms.change(&id, |vm| {
                vm.life = life;
                if vm.serving.renewed_ttl.is_some() {
                    Arc::make_mut(&mut vm.serving).renewed_ttl = None;
                }
            });
            state.confirm_life(id);
            Ok(Response::Vm(id))
        }
        ObjectName::Snapshot(name) => {
            let snapshot = names::snapshot(state, by, name)?;
            snapshot.check_ruled_by(by)?;
            let id = snapshot.id;
            check(state, by, &snapshot.ownership.owner, now, life)?;
            rescue::check_keeping(state, snapshot)?;
            if let Some(snapshot) = state.snapshots.get_mut(&id) {
                Arc::make_mut(snapshot).life = life;
            }
            if state.review.kept_snapshots.contains(&id) {
                state.review_mut().kept_snapshots.remove(&id);
            }
            Ok(Response::Snapshot(id))
        }
    }
}

/// Deletes expired leases and all objects whose lifetime is over. Never refused.
pub(super) fn expire(state: &mut State, now: Millis) -> Outcome {
    let overdue = state.overdue(now);
    for lease in &overdue.leases {
        remove_lease(state, now, *lease);
    }
    remove(state, now, overdue);
    Ok(Response::Done)
}

fn remove(state: &mut State, now: Millis, overdue: Overdue) {
    for id in overdue.vms {
        schedule::forget(state, now, id);
        vm::remove(state, now, id);
    }
    for id in overdue.snapshots {
        let_go(state, now, id);
    }
    for id in overdue.maps {
        state.maps.remove(&id);
    }
}

/// Removes everything that keeps a snapshot. It is deleted now or with its last dependent.
pub(super) fn let_go(state: &mut State, now: Millis, id: SnapshotId) {
    let Some(snapshot) = state.snapshots.get_mut(&id).map(Arc::make_mut) else {
        return;
    };
    snapshot.clear_names();
    snapshot.release_from_vm();
    snapshot.life = Life::Unbounded;
    snapshot.warm = 0;
    let maker = snapshot.operation;
    let captures_for_it = state.operations.get(&maker);
    if captures_for_it.is_some_and(|operation| operation.kind == OperationKind::Snapshot) {
        // No effect if the operation has ended.
        let _done = operation::fail_operation(state, now, maker, TOO_LATE, false);
    }
    removal::release_resized(state, now, id);
    removal::collect(state, now, Some(id));
}

fn of_snapshots(state: &State, is_over: impl Fn(Life) -> bool) -> Vec<SnapshotId> {
    let all = state.snapshots.managed();
    all.filter(|snapshot| is_over(snapshot.life))
        .map(|snapshot| snapshot.id)
        .collect()
}

impl State {
    /// True unless another lease of the same owner holds the lock `name`.
    pub fn can_lock(&self, lease: LeaseId, name: &str) -> bool {
        let owner = self.leases.get(&lease).map(|lease| &lease.owner);
        !self.leases.iter().any(|(id, other)| {
            *id != lease && Some(&other.owner) == owner && other.lock.as_deref() == Some(name)
        })
    }

    /// The machines of worktrees whose time is over at `now`. They may have work, so only their nodes delete them.
    pub fn overdue_worktrees(&self, now: Millis) -> impl Iterator<Item = VmId> {
        let ending = self.vms.ending_by(now);
        ending.filter(|id| self.is_worktree(*id) && !self.review.kept_vms.contains(id))
    }

    fn is_worktree(&self, id: VmId) -> bool {
        let vm = self.vms.get(&id);
        self.has_feature(RELEASE_0_8)
            && vm.is_some_and(|vm| vm.labels.get(WORKTREE_LABEL) == Some(&vm.name))
    }

    /// Objects whose lifetime is over at `now`, without the [`Self::overdue_worktrees`].
    pub fn overdue(&self, now: Millis) -> Overdue {
        let leases = self.leases.iter();
        let leases: Vec<LeaseId> = leases
            .filter(|(_, lease)| lease.expires_at <= now)
            .map(|(id, _)| *id)
            .collect();
        let ended: BTreeSet<LeaseId> = leases.iter().copied().collect();

        let mut snapshots = of_snapshots(self, |lifetime| match lifetime {
            Life::Unbounded => false,
            Life::Until(end) => end <= now,
            Life::Leased(lease) => ended.contains(&lease),
        });
        let leased = leases.iter().flat_map(|lease| self.vms.leased(*lease));
        let maps = self.maps.values();
        let maps = maps.filter(|map| map.kept_until().is_some_and(|end| end <= now));
        let ending = self.vms.ending_by(now).filter(|id| !self.is_worktree(*id));
        let mut vms: Vec<VmId> = ending.chain(leased).collect();

        vms.retain(|id| !self.review.kept_vms.contains(id));
        snapshots.retain(|id| !self.review.kept_snapshots.contains(id));
        Overdue {
            vms,
            snapshots,
            maps: maps.map(|map| map.id).collect(),
            leases,
        }
    }
}

pub(super) fn end(state: &mut State, by: &Actor, now: Millis, lease: &str) -> Outcome {
    let id = names::lease(state, by, lease)?.0;
    end_lease(state, now, id);
    Ok(Response::EndedLease(id))
}
