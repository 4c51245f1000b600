//! Invariants of the state. Tests check them after every command; they also serve to diagnose a doubtful state.

mod attachments;
mod gateway;
mod maps;
mod membership;
mod operations;
mod rule;
mod snapshots;
mod store;
mod vms;
mod volumes;

pub use self::rule::Violation;
use self::rule::require;
use crate::{
    KEPT_REQUESTS,
    model::{Life, ObjectId, State},
};

/// Checks all invariants.
pub fn check(state: &State) -> Result<(), Violation> {
    membership::nodes(state)?;
    membership::tokens(state)?;
    vms::images(state)?;
    vms::vms(state)?;
    vms::groups(state)?;
    operations::group_forks(state)?;
    leases(state)?;
    maps::maps(state)?;
    snapshots::snapshots(state)?;
    operations::operations(state)?;
    tombstones(state)?;
    vms::ports(state)?;

    attachments::layers(state)?;
    attachments::devices(state)?;
    volumes::check(state)?;
    gateway::check(state)?;
    store::check(state)?;
    membership::replacement(state)?;
    require(
        state.events.is_sound(),
        "events",
        "number is bounded and positions have no gap",
    )?;
    // The oldest records are dropped in chunks, so there may be somewhat more than the limit.
    require(
        state.requests.len() < KEPT_REQUESTS + 1_000,
        "requests",
        "number is bounded",
    )
}

/// Checks the leases that keep VMs and snapshots.
fn leases(state: &State) -> Result<(), Violation> {
    for build in state.builds.values() {
        let is_leased = has_lease(state, Life::Leased(build.lease()), &build.owner);
        require(
            is_leased != build.has_ended(),
            build.id,
            "a build has its lease until it ends",
        )?;
    }

    let rule = "an object's lease exists and has the same owner";
    for vm in state.vms.values() {
        require(has_lease(state, vm.life, &vm.ownership.owner), vm.id, rule)?;
    }
    for snapshot in state.snapshots.values() {
        let owner = &snapshot.ownership.owner;
        require(has_lease(state, snapshot.life, owner), snapshot.id, rule)?;
    }
    Ok(())
}

/// False if `lifetime` names a lease that does not exist or has another owner.
fn has_lease(state: &State, lifetime: Life, owner: &str) -> bool {
    match lifetime {
        Life::Leased(lease) => {
            let lease = state.leases.get(&lease);
            lease.is_some_and(|lease| lease.owner == owner)
        }
        Life::Unbounded | Life::Until(_) => true,
    }
}

fn tombstones(state: &State) -> Result<(), Violation> {
    for (object, tombstone) in &state.tombstones {
        require(
            !tombstone.nodes.is_empty(),
            object,
            "a tombstone waits for at least one node",
        )?;
        require(
            tombstone
                .nodes
                .iter()
                .all(|node| state.nodes.contains_key(node)),
            object,
            "the nodes that a tombstone waits for exist",
        )?;

        let exists = match object {
            ObjectId::Image(id) => state.images.contains_key(id),
            ObjectId::Vm(id) => state.vms.contains_key(id),
            ObjectId::Snapshot(id) => state.snapshots.contains_key(id),
            ObjectId::Volume(id) => state.volumes.contains_key(id),
            ObjectId::Left(id) => {
                let vm = state.vms.get(id);
                vm.is_some_and(|vm| tombstone.nodes.contains(&vm.node))
            }
        };
        require(
            !exists,
            object,
            "no object exists together with its tombstone",
        )?;
    }
    Ok(())
}
