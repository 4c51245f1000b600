//! Releases the devices of hosts, and assigns them to VMs.

use std::{collections::BTreeSet, sync::Arc};

use super::{fields::invalid, preconditions};
use crate::{
    command::Attach,
    devices::take,
    ids::{NodeId, VmId},
    kind::ObjectKind,
    model::{
        DeviceRequest, HostDevice, MAX_DEVICES, MachineModel, Node, OperationState, Power,
        Released, State, Vm, VmSource, VmSpec,
    },
    names,
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Maximum length of a word that selects devices.
const MAX_WORD: usize = 64;

/// Refuses invalid words, and too many devices.
pub(super) fn check(attach: &Attach) -> Result<(), Rejection> {
    let selectors = attach.devices.as_deref().unwrap_or_default();
    if selectors.len() > MAX_DEVICES {
        return Err(invalid(
            "device",
            Problem::TooManyDevices { max: MAX_DEVICES },
        ));
    }
    selectors
        .iter()
        .try_for_each(|selector| check_word(selector))
}

fn check_word(word: &str) -> Result<(), Rejection> {
    let is_plain = word
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b":._-".contains(&byte));
    if is_plain && word.len() <= MAX_WORD && word.starts_with(char::is_alphanumeric) {
        return Ok(());
    }
    Err(invalid("device", Problem::BadDeviceWord))
}

/// Sets the devices of a new VM. A fork that names none needs the same as its source.
pub(super) fn request(spec: &mut VmSpec, attach: &Attach) -> Result<(), Rejection> {
    let selectors = attach
        .devices
        .as_ref()
        .unwrap_or(&spec.attachments.devices.wanted);
    if !selectors.is_empty() && spec.machine != MachineModel::Q35 {
        return Err(invalid("device", Problem::NoPciBus));
    }
    spec.attachments.devices = DeviceRequest {
        wanted: selectors.clone(),
        waits: attach.waits_for_devices && !selectors.is_empty(),
        nodes: BTreeSet::new(),
    };
    Ok(())
}

/// Refuses to start a VM whose devices are not free, unless it waits for them.
pub(super) fn check_free(state: &State, vm: &Vm) -> Result<(), Rejection> {
    let DeviceRequest { wanted, waits, .. } = &vm.spec.attachments.devices;
    if *waits || vm.may_run() || take(&mut state.free_on(vm.node), wanted).is_some() {
        return Ok(());
    }
    let problem = Problem::DevicesNotFree {
        wanted: wanted.clone(),
        node: state.node_name(vm.node),
    };
    Err(preconditions::wrong_state(vm, problem))
}

/// Never refused: the node may be gone.
pub(super) fn report(state: &mut State, node: NodeId, devices: &[HostDevice]) -> Outcome {
    if !state.nodes.contains_key(&node) {
        return Ok(Response::Done);
    }
    for mut released in state.released_on(node).cloned().collect::<Vec<_>>() {
        match devices
            .iter()
            .find(|device| device.is_same(&released.device))
        {
            Some(device) => released.device = device.clone(),
            // The release stays: SR-IOV functions and mediated devices are created some time after a host has started.
            None => {
                released.device.is_ready = false;
                "it is missing".clone_into(&mut released.device.problem);
            }
        }
        put(state, node, released);
    }
    change(state, node, |node| {
        node.devices = Some(Arc::new(devices.to_vec()));
    });
    Ok(Response::Done)
}

fn put(state: &mut State, node: NodeId, released: Released) {
    change(state, node, |node| {
        let address = released.device.address.clone();
        node.released.insert(address, Arc::new(released));
    });
}

fn change(state: &mut State, node: NodeId, change: impl FnOnce(&mut Node)) {
    if let Some(node) = state.nodes.get_mut(&node) {
        change(Arc::make_mut(node));
    }
}

fn wrong_state(address: &str, problem: Problem) -> Rejection {
    Rejection::WrongState {
        kind: ObjectKind::Device,
        name: address.to_owned(),
        problem,
    }
}

/// Finds a device by its address. The PCI domain `0000:` may be left out, as `lspci` does.
pub fn find_device<'a>(
    state: &'a State,
    node: &str,
    address: &str,
) -> Result<(NodeId, &'a HostDevice), Rejection> {
    check_word(address)?;
    let node = names::node(state, node)?;
    let present = node.devices.iter().flat_map(|all| all.iter());
    let mut all = node.released.values().map(|one| &one.device).chain(present);
    let found = all.find(|device| short_address(&device.address) == short_address(address));
    Ok((
        node.id,
        found.ok_or_else(|| names::not_found(ObjectKind::Device, address))?,
    ))
}

/// A PCI address in lower case, without the default domain.
fn short_address(address: &str) -> String {
    address.trim_start_matches("0000:").to_ascii_lowercase()
}

pub(super) fn release(state: &mut State, node: &str, address: &str, name: &str) -> Outcome {
    if !name.is_empty() {
        names::check_name("name", name)?;
    }
    let (node, device) = find_device(state, node, address)?;
    let mut released = Released {
        device: device.clone(),
        name: name.to_owned(),
        vm: None,
    };
    if !device.problem.is_empty() {
        return Err(wrong_state(
            address,
            Problem::DeviceUnusable {
                reason: device.problem.clone(),
            },
        ));
    }
    for other in state
        .released_on(node)
        .filter(|other| other.device.group == device.group)
    {
        if !other.device.is_same(device) {
            let problem = Problem::IommuGroupReleased {
                other: other.device.address.clone(),
            };
            return Err(wrong_state(address, problem));
        }
        released.vm = other.vm;
    }
    put(state, node, released);
    Ok(Response::Node(node))
}

pub(super) fn reclaim(state: &mut State, node: &str, address: &str) -> Outcome {
    let (node, device) = find_device(state, node, address)?;
    let key = device.address.clone();
    let released = state
        .nodes
        .get(&node)
        .and_then(|node| node.released.get(&key));
    if let Some(vm) = released.and_then(|one| state.vms.get(&one.vm?)) {
        return Err(wrong_state(
            address,
            Problem::DeviceInUse {
                vm: vm.name.clone(),
            },
        ));
    }
    change(state, node, |node| drop(node.released.remove(&key)));
    Ok(Response::Node(node))
}

/// Takes devices from VMs that no longer need them, and gives free ones to VMs that lack them, oldest first. Runs after
/// every command, so that no way in which a VM starts, moves or ends needs code of its own.
pub(super) fn assign(state: &mut State) {
    if state.all_released().next().is_none() {
        return;
    }

    let needs = needs(state);
    let mut served = BTreeSet::new();
    let mut returned = Vec::new();
    for (node, released) in state.all_released() {
        match released.vm {
            Some(vm) if needs.contains(&(vm, node)) => drop(served.insert((vm, node))),
            Some(_) => returned.push((
                node,
                Released {
                    vm: None,
                    ..released.clone()
                },
            )),
            None => {}
        }
    }
    for (node, released) in returned {
        put(state, node, released);
    }

    for (id, node) in needs.difference(&served) {
        let vm = Arc::clone(&state.vms[id]);
        if !give(state, &vm, *node) {
            start_elsewhere(state, &vm);
        }
    }
}

/// The VMs that need devices, with their nodes. A VM that moves also needs devices at its destination.
fn needs(state: &State) -> BTreeSet<(VmId, NodeId)> {
    let running = state.vms.with_devices().filter(|vm| vm.may_run());
    let mut needs: BTreeSet<_> = running.map(|vm| (vm.id, vm.node)).collect();
    for operation in state.operations.values() {
        if let (Some(vm), Some(to), OperationState::Open) =
            (operation.vm, operation.to, &operation.state)
            && needs.contains(&(vm, operation.node))
        {
            needs.insert((vm, to));
        }
    }
    needs
}

/// Gives a VM all of its devices on a node. Returns false if they are not free.
fn give(state: &mut State, vm: &Vm, node: NodeId) -> bool {
    let Some(taken) = take(
        &mut state.free_on(node),
        &vm.spec.attachments.devices.wanted,
    ) else {
        return false;
    };
    for released in taken.into_iter().cloned().collect::<Vec<_>>() {
        put(
            state,
            node,
            Released {
                vm: Some(vm.id),
                ..released
            },
        );
    }
    true
}

/// Assigns a waiting VM that has never been started to another node, if one has free devices and memory for it.
fn start_elsewhere(state: &mut State, vm: &Vm) {
    let is_new = vm.source == VmSource::Image && vm.boot == 1 && vm.reported_boot == 0;
    if !is_new || vm.power != Power::Running {
        return;
    }
    for &node in &vm.spec.attachments.devices.nodes {
        let there = state.nodes.get(&node).filter(|there| there.schedulable);
        let capacity = there.and_then(|there| there.capacity.as_ref());
        let needed = state
            .vms
            .load_of(node)
            .promised_bytes()
            .saturating_add(vm.own_bytes);
        if capacity.is_some_and(|capacity| needed <= capacity.memory_bytes) && give(state, vm, node)
        {
            return state.vms.insert(vm.id, Arc::new(Vm { node, ..vm.clone() }));
        }
    }
}
