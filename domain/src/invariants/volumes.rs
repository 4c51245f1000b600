//! Invariants of volumes and their mounts.

use std::collections::BTreeSet;

use super::rule::{Violation, check_ownership, require};
use crate::{
    model::{MAX_VOLUME_MOUNTS, State, Vm, Volume},
    names,
    owners::EVERYONE,
};

pub(super) fn check(state: &State) -> Result<(), Violation> {
    require(
        state.volumes.is_sound(),
        "volumes",
        "counts for each owner are correct",
    )?;

    let mut taken = BTreeSet::new();
    for (id, volume) in &state.volumes {
        require(*id == volume.id, id, "a volume's key is its id")?;
        require(
            names::check_volume_name(&volume.name).is_ok(),
            id,
            "names are valid",
        )?;
        require(
            taken.insert((&volume.ownership.owner, &volume.name)),
            id,
            "names are unique for each owner",
        )?;
        require(
            volume
                .node()
                .is_none_or(|node| state.nodes.contains_key(&node)),
            id,
            "a volume's node exists",
        )?;
        check_rights(volume)?;
    }

    state
        .vms
        .values()
        .try_for_each(|vm| check_mounts(state, vm))
}

fn check_rights(volume: &Volume) -> Result<(), Violation> {
    let ownership = &volume.ownership;
    check_ownership(ownership, volume.id)?;

    let all_read = volume.writers.iter().all(|writer| match writer.as_str() {
        EVERYONE => ownership.everyone,
        owner => ownership.shared_with.contains(owner),
    });
    require(all_read, volume.id, "a volume is shared with its writers")
}

fn check_mounts(state: &State, vm: &Vm) -> Result<(), Violation> {
    let mounts = &vm.spec.attachments.volumes;
    require(
        mounts.len() <= MAX_VOLUME_MOUNTS,
        vm.id,
        "the number of mounts is bounded",
    )?;
    require(
        vm.resumes < vm.boot,
        vm.id,
        "each resume is a boot after the first",
    )?;

    let mut mounted = BTreeSet::new();
    for (_, mount) in vm.spec.present_volumes() {
        require(
            state.volumes.contains_key(&mount.volume),
            vm.id,
            "a mounted volume exists",
        )?;
        require(
            mounted.insert(mount.volume),
            vm.id,
            "a VM mounts a volume once",
        )?;
    }
    Ok(())
}
