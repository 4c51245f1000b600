//! Finds released devices that fit the requests of VMs.

use crate::{
    ids::{NodeId, VmId},
    model::{HostDevice, Operation, OperationKind, OperationState, Released, State, Vm},
};

impl State {
    /// The released devices of a node, ordered by address.
    pub fn released_on(&self, node: NodeId) -> impl Iterator<Item = &Released> {
        let all = self
            .nodes
            .get(&node)
            .into_iter()
            .flat_map(|node| node.released.values());
        all.map(|released| &**released)
    }

    /// The released devices of all nodes, each with its node.
    pub(super) fn all_released(&self) -> impl Iterator<Item = (NodeId, &Released)> {
        let nodes = self.nodes.values();
        nodes.flat_map(|node| node.released.values().map(|one| (node.id, &**one)))
    }

    /// The devices that a VM has on a node. They are ordered by model, so that a fork finds the same models in the same
    /// ports as its parent.
    pub fn devices_of(&self, vm: VmId, node: NodeId) -> Vec<HostDevice> {
        let own = self.released_on(node).filter(|one| one.vm == Some(vm));
        let mut devices: Vec<_> = own.map(|one| one.device.clone()).collect();
        devices.sort_by(|one, other| one.ids.cmp(&other.ids));
        devices
    }

    /// True if a VM needs devices now, and has none. A VM gets all of its devices at once.
    pub fn lacks_devices(&self, vm: &Vm) -> bool {
        vm.spec.has_devices()
            && vm.may_run()
            && !self.released_on(vm.node).any(|one| one.vm == Some(vm.id))
    }

    /// Open operations during which a VM's devices must stay unplugged.
    pub fn unplugging(&self, vm: VmId) -> impl Iterator<Item = &Operation> {
        let all = self.operations.values().map(|operation| &**operation);
        all.filter(move |operation| {
            let continues = matches!(
                operation.kind,
                OperationKind::Fork | OperationKind::Snapshot
            );
            operation.vm == Some(vm)
                && operation.state == OperationState::Open
                && (!continues || self.is_to_capture(operation, operation.node))
        })
    }

    /// The released devices of a node that no VM has.
    pub(super) fn free_on(&self, node: NodeId) -> Vec<&Released> {
        self.released_on(node)
            .filter(|one| one.vm.is_none())
            .collect()
    }
}

/// Removes one device for each word from `pool`, and returns them. Returns `None` if that is not possible.
///
/// The word with the fewest choices is served first: `gpu` must not take the device that another word names by address.
pub(super) fn take<'a>(
    pool: &mut Vec<&'a Released>,
    selectors: &[String],
) -> Option<Vec<&'a Released>> {
    let mut selectors: Vec<&String> = selectors.iter().collect();
    selectors.sort_by_key(|selector| pool.iter().filter(|device| device.fits(selector)).count());
    selectors
        .into_iter()
        .map(|selector| {
            let index = pool.iter().position(|device| device.fits(selector))?;
            Some(pool.remove(index))
        })
        .collect()
}

/// Counts the VMs that can get the `selectors` devices from `pool`.
pub(super) fn enough_for(mut pool: Vec<&Released>, selectors: &[String]) -> u32 {
    (0..pool.len())
        .map_while(|_| take(&mut pool, selectors))
        .count() as u32
}
