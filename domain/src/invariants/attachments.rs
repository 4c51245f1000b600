//! Invariants of the layers and devices of VMs.

use super::rule::{Violation, require};
use crate::model::State;

pub(super) fn layers(state: &State) -> Result<(), Violation> {
    let snapshots = state.snapshots.values().map(|snapshot| &snapshot.spec);
    for spec in state.vms.values().map(|vm| &vm.spec).chain(snapshots) {
        let layers = &spec.attachments.layers;
        for layer in layers.mounts.values().flat_map(|mount| &mount.layers) {
            require(
                layers.slot_of(*layer).is_some(),
                layer,
                "a mounted layer has a slot",
            )?;
        }
        for layer in layers.slots.values() {
            let exists = state.images.get(layer).is_some_and(|image| image.is_layer);
            require(exists, layer, "a layer in a slot exists")?;
        }
    }
    Ok(())
}

pub(super) fn devices(state: &State) -> Result<(), Violation> {
    for (node, released) in state.all_released() {
        let key = (node, &released.device.address);
        let Some(id) = released.vm else { continue };
        let vm = state.vms.get(&id).filter(|vm| vm.may_run());
        let requested_count = vm.map(|vm| vm.spec.attachments.devices.wanted.len());
        let rule = "a device's VM may run, and has as many devices as it requests";
        require(
            requested_count == Some(state.devices_of(id, node).len()),
            key,
            rule,
        )?;
    }
    Ok(())
}
