//! Converts layers and devices.

use domain::{Actor, AppLayers, Attach, HostDevice, MountRequest, NodeId, Owned as _, State};
use proto::v1;

use super::image_name;

/// Reads the layers and devices of a request for new VMs.
pub fn request(layers: &[v1::LayerMount], devices: Option<&v1::DeviceRequest>) -> Attach {
    let named = devices.filter(|devices| devices.none || !devices.wanted.is_empty());
    Attach {
        mounts: mounts(layers),
        devices: named.map(|devices| devices.wanted.clone()),
        waits_for_devices: devices.is_some_and(|devices| devices.wait),
        volumes: Default::default(),
    }
}

/// Reads requested layers.
pub fn mounts(layers: &[v1::LayerMount]) -> Vec<MountRequest> {
    let all = layers.iter().cloned();
    all.map(|mount| MountRequest {
        path: mount.path,
        layers: mount.layers,
        is_read_only: mount.read_only,
    })
    .collect()
}

/// Converts the layers of a VM to messages for `by`.
pub fn layers(state: &State, by: &Actor, layers: &AppLayers) -> Vec<v1::LayerMount> {
    let messages = layers.mounts.iter().map(|(path, mount)| v1::LayerMount {
        path: path.clone(),
        layers: mount
            .layers
            .iter()
            .map(|layer| image_name(state, by, *layer))
            .collect(),
        read_only: mount.is_read_only,
    });
    messages.collect()
}

/// Converts a device to a message for `by`.
pub fn device(state: &State, by: &Actor, node: NodeId, device: &HostDevice) -> v1::Device {
    let released = state
        .nodes
        .get(&node)
        .and_then(|node| node.released.get(&device.address));
    let vm = released.and_then(|released| state.vms.get(&released.vm?));
    let device_state = match (released, vm) {
        (None, _) => v1::DeviceState::Host,
        (_, Some(_)) => v1::DeviceState::Used,
        _ if device.is_ready => v1::DeviceState::Free,
        _ => v1::DeviceState::Unready,
    };

    let kind = device.kind().to_owned();
    let device = device.clone();
    v1::Device {
        node: state.node_name(node),
        address: device.address,
        kind,
        ids: device.ids,
        class: device.class,
        description: device.description,
        driver: device.driver,
        iommu_group: device.group,
        parent: device.parent,
        mediated_type: device.mediated_type,
        state: device_state.into(),
        name: released
            .map(|released| released.name.clone())
            .unwrap_or_default(),
        vm: vm
            .filter(|vm| vm.ownership.is_seen_by(by))
            .map(|vm| vm.name_for(by))
            .unwrap_or_default(),
        problem: device.problem,
    }
}
