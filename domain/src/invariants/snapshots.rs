//! Invariants of snapshots.

use std::collections::BTreeSet;

use super::{
    rule::{Violation, check_names, check_ownership, require},
    vms::{check_image, check_spec},
};
use crate::{
    ids::SnapshotId,
    model::{OperationState, Snapshot, State},
    space::bytes_of,
};

pub(super) fn snapshots(state: &State) -> Result<(), Violation> {
    let named: Vec<(&str, &String)> = state
        .snapshots
        .values()
        .filter_map(|snapshot| Some((snapshot.ownership.owner.as_str(), snapshot.name.as_ref()?)))
        .collect();
    check_names(named.into_iter())?;
    require(
        state.snapshots.is_sound(),
        "snapshots",
        "counts for each owner are correct",
    )?;

    for owner in state.snapshots.owners() {
        let all = state.snapshots.values().map(|one| &**one);
        let bytes = bytes_of(all.filter(|one| one.ownership.owner == owner));
        require(
            state.snapshot_bytes_of(owner) == bytes,
            owner,
            "the total of an owner's snapshot space is correct",
        )?;
    }

    let used = used_snapshots(state);
    let mut references = BTreeSet::new();
    for (id, snapshot) in &state.snapshots {
        let is_unique = snapshot
            .references()
            .all(|one| references.insert((&snapshot.ownership.owner, one)));
        require(is_unique, id, "a tag names one snapshot of its owner")?;
        check_ownership(&snapshot.ownership, id)?;
        require(*id == snapshot.id, id, "a snapshot's key is its id")?;
        check_image(state, snapshot.spec.image, id)?;
        check_spec(&snapshot.spec, snapshot.family, id)?;
        check_holders(state, snapshot)?;
        require(
            !snapshot.is_scheduled || snapshot.name.is_none(),
            id,
            "scheduled snapshots have no name",
        )?;

        require(
            !snapshot.is_kept_checkpoint() || state.vms.contains_key(&snapshot.vm.vm),
            id,
            "checkpoints end with their VM",
        )?;
        let parent_exists = snapshot
            .parent
            .is_none_or(|parent| state.snapshots.contains_key(&parent));
        require(parent_exists, id, "a snapshot's parent exists")?;
        let making = state
            .operations
            .get(&snapshot.operation)
            .filter(|made| made.state == OperationState::Open);
        require(
            snapshot.content.is_some() || making.is_some() || used.contains(id),
            id,
            "a snapshot without content is being captured or has dependents",
        )?;
    }
    Ok(())
}

/// The snapshots that VMs, other snapshots or running maps depend on.
fn used_snapshots(state: &State) -> BTreeSet<SnapshotId> {
    let sources = state.vms.values().filter_map(|vm| vm.source.snapshot());
    let parents = state
        .snapshots
        .values()
        .filter_map(|snapshot| snapshot.parent);
    let running_maps = state.maps.values().filter(|map| map.is_running());
    sources
        .chain(parents)
        .chain(running_maps.map(|map| map.snapshot))
        .collect()
}

fn check_holders(state: &State, snapshot: &Snapshot) -> Result<(), Violation> {
    let id = snapshot.id;
    require(
        snapshot
            .nodes
            .iter()
            .all(|node| state.nodes.contains_key(node)),
        id,
        "a snapshot's nodes exist",
    )?;
    let copies = snapshot.copies.len() as u64;
    require(
        copies <= u64::from(snapshot.replicas)
            && (snapshot.copies.iter()).all(|node| state.nodes.contains_key(node)),
        id,
        "the nodes chosen for copies exist and are at most as many as requested",
    )?;
    Ok(())
}
