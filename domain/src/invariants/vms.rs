//! Invariants of images, VMs, groups of VMs and published ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use super::rule::{Violation, check_names, check_ownership, require};
use crate::{
    MAX_CHILDREN, MAX_MEMBERS,
    ids::{ImageId, VmId},
    model::{OperationKind, OperationState, Phase, Power, State, Vm, VmSource, VmSpec},
    names,
};

pub(super) fn images(state: &State) -> Result<(), Violation> {
    let named = state.images.values();
    check_names(named.map(|image| (image.ownership.owner.as_str(), &image.name)))?;
    require(
        state.images.is_sound(),
        "images",
        "counts for each owner are correct",
    )?;
    for (id, image) in &state.images {
        check_ownership(&image.ownership, id)?;
        require(*id == image.id, id, "an image's key is its id")?;
        require(
            image
                .nodes
                .iter()
                .all(|node| state.nodes.contains_key(node)),
            id,
            "an image's nodes exist",
        )?;
        require(
            !image.nodes.is_empty()
                || !state.removed.is_empty()
                || state.has_feature(crate::features::BUCKET),
            id,
            "an image is on a node unless nodes were removed or a bucket can have held it",
        )?;
    }
    Ok(())
}

pub(super) fn check_image(
    state: &State,
    image: ImageId,
    object: impl Debug,
) -> Result<(), Violation> {
    require(
        state.images.contains_key(&image),
        object,
        "the object's image exists",
    )
}

pub(super) fn vms(state: &State) -> Result<(), Violation> {
    let named = state.vms.values();
    check_names(named.map(|vm| (vm.ownership.owner.as_str(), &vm.name)))?;
    require(
        state.vms.is_sound(),
        "VMs",
        "indexes, usage and loads match the VMs",
    )?;

    let going_back: BTreeSet<VmId> = (state.operations.values())
        .filter(|one| one.kind == OperationKind::Reset && one.state == OperationState::Open)
        .filter_map(|one| one.vm)
        .collect();
    for (id, vm) in &state.vms {
        check_ownership(&vm.ownership, id)?;
        require(
            vm.is_going_back == going_back.contains(id),
            id,
            "is_going_back is set exactly while a reset is open",
        )?;
        require(*id == vm.id, id, "a VM's key is its id")?;
        require(state.nodes.contains_key(&vm.node), id, "a VM's node exists")?;
        check_image(state, vm.spec.image, id)?;
        check_boots(vm)?;
        check_spec(&vm.spec, vm.family, id)?;
        check_place(vm)?;
        check_source(state, vm)?;
    }
    Ok(())
}

fn check_boots(vm: &Vm) -> Result<(), Violation> {
    let id = vm.id;
    require(
        vm.generation >= vm.boot && vm.boot >= 1,
        id,
        "every boot increments the generation",
    )?;
    require(
        vm.reported_boot <= vm.boot,
        id,
        "only requested boots are reported",
    )?;
    let may_wait = vm.phase == Phase::Restarting && !matches!(vm.power, Power::Stopped { .. });
    require(
        vm.next_start.is_none() || may_wait,
        id,
        "only VMs that should run and have ended wait for a restart",
    )?;
    Ok(())
}

fn check_source(state: &State, vm: &Vm) -> Result<(), Violation> {
    let id = vm.id;
    match vm.source {
        VmSource::Image => require(
            vm.parent.is_none(),
            id,
            "a VM booted from an image has no parent",
        )?,
        VmSource::Snapshot(snapshot) => {
            require(
                state.snapshots.contains_key(&snapshot),
                id,
                "a fork's snapshot exists",
            )?;
            require(
                vm.parent.is_some() || vm.generation > 1,
                id,
                "a fork has a parent unless it was reset or suspended",
            )?;
        }
    }

    let snapshot = match vm.source {
        VmSource::Image => None,
        VmSource::Snapshot(snapshot) => state.snapshots.get(&snapshot),
    };
    require(
        vm.power != Power::Suspended || snapshot.is_some_and(|found| found.content.is_some()),
        id,
        "a suspended VM has a ready snapshot",
    )?;
    Ok(())
}

/// Checks a VM's specification and its family.
pub(super) fn check_spec(
    spec: &VmSpec,
    family: Option<VmId>,
    object: impl Debug,
) -> Result<(), Violation> {
    require(
        spec.cpus <= spec.max_cpus() && spec.memory_bytes <= spec.max_memory_bytes(),
        &object,
        "a size is within its maxima",
    )?;

    let ascend = spec.publish.windows(2).all(|pair| pair[0] < pair[1]);
    require(
        ascend && !spec.publish.contains(&0),
        &object,
        "published ports are sorted, unique and not 0",
    )?;
    require(
        family.is_some() == (spec.self_fork > 0),
        &object,
        "a family is set exactly when self_fork is more than 0",
    )
}

fn check_place(vm: &Vm) -> Result<(), Violation> {
    let within = vm
        .place
        .is_none_or(|place| place.index < place.count && place.count <= MAX_CHILDREN);
    require(within, vm.id, "a fork's place is within its count")?;
    require(
        vm.place.is_some() == vm.parent.is_some(),
        vm.id,
        "exactly the forks have a place",
    )?;
    require(
        vm.place.is_some() || (vm.settings.is_empty() && !vm.by_guest),
        vm.id,
        "only forks have settings or are made by guests",
    )
}

pub(super) fn groups(state: &State) -> Result<(), Violation> {
    let mut numbers = BTreeSet::new();
    let mut groups = BTreeMap::new();
    let mut nodes = BTreeMap::new();
    let mut ids = BTreeMap::new();
    for (id, vm) in &state.vms {
        let Some(group) = &vm.group else { continue };
        require(
            (1..=MAX_MEMBERS).contains(&group.number) && numbers.insert((group.id, group.number)),
            id,
            "member numbers are unique and bounded",
        )?;
        require(names::is_valid(&group.name), id, "group names are valid")?;
        let owner = &vm.ownership.owner;
        let name = &group.name;
        let may_be_apart = !vm.may_run() && state.has_feature(crate::features::RESCUES);
        require(
            may_be_apart || *nodes.entry(group.id).or_insert(vm.node) == vm.node,
            id,
            "members of a group run on one node",
        )?;
        let shared = (owner, name);
        require(
            *groups.entry(group.id).or_insert(shared) == shared,
            id,
            "members of a group share owner and group name",
        )?;
        require(
            *ids.entry((owner, name)).or_insert(group.id) == group.id,
            id,
            "an owner's groups have different names",
        )?;
    }
    Ok(())
}

pub(super) fn ports(state: &State) -> Result<(), Violation> {
    for vm in state.vms.values() {
        require(
            vm.ports
                .iter()
                .all(|(guest, node)| vm.spec.publish.contains(guest) && node.port != 0),
            vm.id,
            "host ports forward only to published ports",
        )?;
    }
    Ok(())
}
