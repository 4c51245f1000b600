//! Derives the identity of a VM's guest from the replicated state. Pure: the same VM always gets the same identity.

use std::collections::BTreeMap;

use domain as model;
use domain::{
    AppLayers, InGroup, Response, State, Vm, VmId, VmSource, VolumeId,
    egress::{HOST, NAME_SERVER},
};
use guest::{
    channel::message::{
        ContainerSettings, FirstBoot, Identity, Mount, Network, Origin, VolumeMount,
    },
    group,
    temporary::Purpose,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::secrets::{ForkSecrets, values};

/// Identifies a VM since its last boot, fork or reset.
pub fn incarnation(vm: VmId, boot: u64) -> String {
    format!("{vm}.{boot}")
}

/// Prefix of the ids of requests from a VM's guest. [`guest::channel::message::Fork::request`] follows the prefix.
pub fn request_prefix(vm: VmId) -> String {
    format!("guest-{vm}-")
}

/// The identity of a VM's guest in this boot. `secrets` are those of its fork, if this node has them. `search` are
/// the DNS search domains of the host.
pub fn identity(
    state: &State,
    vm: &Vm,
    boot: u64,
    secrets: Option<&ForkSecrets>,
    search: &[String],
) -> Identity {
    let origin = match vm.source {
        VmSource::Snapshot(_) if boot == 1 => Origin::Fork,
        VmSource::Snapshot(_) => Origin::Reset,
        VmSource::Image => Origin::Boot,
    };

    Identity {
        incarnation: incarnation(vm.id, boot),
        origin: origin.into(),
        name: vm.name.clone(),
        fork_id: vm.id.to_string(),
        machine_id: machine_id(vm.id),
        parent: vm
            .parent
            .as_ref()
            // A guest must not learn the name of another owner's VM.
            .filter(|parent| parent.owner == vm.ownership.owner)
            .map_or_else(String::new, |parent| parent.name.clone()),
        index: vm.place.map_or(0, |place| place.index),
        count: vm.place.map_or(0, |place| place.count),
        settings: settings(state, vm),
        secrets: secrets
            .filter(|_| vm.has_handed_secrets())
            .map_or_else(BTreeMap::new, values),
        secret_keys: vm.secrets.keys().cloned().collect(),
        // After a reset, the guest ignores this if it still has the secrets.
        secrets_lost: vm.has_secrets && secrets.is_none() && origin != Origin::Boot,
        network: (vm.spec.network != model::Network::None).then(|| Network {
            search: search.to_vec(),
            ..network(vm.id)
        }),
        asked_for: asked_for(state, vm),
        group: vm.group.as_ref().map(group_network),
        mounts: mounts(&state.layers_in(vm, boot)),
        volumes: volume_mounts(vm).map(|(mount, _)| mount).collect(),
        volume_incarnation: VolumeRoutes::of(state, vm, boot)
            .map_or(0, |routes| routes.fingerprint()),
        group_run: state
            .is_counted_member(vm.id)
            .then(|| state.incarnation_in(vm, boot)),
        container: container_settings(vm),
        egress_authority: egress_authority(state, vm).unwrap_or_default(),
    }
}

/// The VM's settings. A test in a fork of a sandbox runs as the sandbox's commands do.
fn settings(state: &State, vm: &Vm) -> BTreeMap<String, String> {
    let mut settings = vm.settings.clone();
    let source = vm.source.snapshot().and_then(|id| state.snapshots.get(&id));
    if Purpose::of(&settings) == Some(Purpose::Test)
        && source.is_some_and(|one| one.was_sandbox == Some(true))
    {
        settings.extend([Purpose::SandboxTest.setting()]);
    }
    settings
}

/// The certificate that a VM's guest must trust, if the VM has header rules.
pub fn egress_authority(state: &State, vm: &Vm) -> Option<String> {
    vm.spec
        .egress
        .as_ref()
        .filter(|policy| !policy.headers.is_empty())?;
    Some(state.vault.as_ref()?.certificate.clone())
}

/// They are part of the identity, because the entry point starts as soon as the guest has that.
fn container_settings(vm: &Vm) -> Option<ContainerSettings> {
    let settings = vm.first_boot.as_ref()?.container.clone()?;
    Some(ContainerSettings {
        env: settings.env,
        entrypoint: settings.entrypoint,
        command: settings.command,
    })
}

/// Describes layers to a guest.
pub fn mounts(layers: &AppLayers) -> Vec<Mount> {
    layers
        .mounts
        .iter()
        .map(|(path, mount)| describe_mount(layers, path, mount))
        .collect()
}

fn describe_mount(layers: &AppLayers, path: &str, mount: &model::Mount) -> Mount {
    let ids = mount.layers.iter().map(|layer| layer.0.to_be_bytes());
    let hash = ids.fold(Sha256::new().chain_update(path), Sha256::chain_update);
    Mount {
        path: path.to_owned(),
        slots: mount
            .layers
            .iter()
            .filter_map(|layer| layers.slot_of(*layer))
            .collect(),
        key: storage::blobs::hex(&hash.finalize()[..8]),
        is_read_only: mount.is_read_only,
    }
}

/// Where the connections of a guest's volumes lead, and in whose name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeRoutes {
    pub vm: VmId,
    pub incarnation: u64,
    /// The volumes by the keys of their mounts.
    pub volumes: BTreeMap<u64, VolumeId>,
}

impl VolumeRoutes {
    /// Returns `None` for a VM without volumes.
    pub fn of(state: &State, vm: &Vm, boot: u64) -> Option<Self> {
        vm.spec.has_volumes().then(|| Self {
            vm: vm.id,
            incarnation: state.incarnation_in(vm, boot),
            volumes: volume_mounts(vm)
                .map(|(mount, volume)| (mount.key, volume))
                .collect(),
        })
    }

    /// A number that differs for each VM and incarnation.
    pub fn fingerprint(&self) -> u64 {
        short_hash(&incarnation(self.vm, self.incarnation))
    }
}

fn volume_mounts(vm: &Vm) -> impl Iterator<Item = (VolumeMount, VolumeId)> {
    vm.spec.attachments.volumes.iter().map(|(path, mount)| {
        let described = VolumeMount {
            path: path.clone(),
            key: short_hash(&format!("{} {} {path}", mount.volume, mount.is_read_only)),
            is_read_only: mount.is_read_only,
        };
        // The VM may have the same volume at another path, which must not revive this mount.
        let no_volume = mount.is_missing.then_some(VolumeId(0));
        (described, no_volume.unwrap_or(mount.volume))
    })
}

fn short_hash(text: &str) -> u64 {
    let digest = Sha256::digest(text);
    u64::from_le_bytes(std::array::from_fn(|index| digest[index]))
}

/// The settings of a VM's first boot, if this is it.
pub fn first_boot(vm: &Vm) -> Option<FirstBoot> {
    /// Leaves room for SSH host keys in the same message.
    const MOST: usize = guest::channel::frame::MAX_PAYLOAD - (4 << 10);
    let first = vm.first_boot.as_ref()?;
    let whole = FirstBoot {
        ssh_keys: first.ssh_keys.clone(),
        password: first.password.clone(),
        user_data: first.user_data.clone(),
    };
    if whole.encoded_len() <= MOST {
        return Some(whole);
    }

    // Only cloud-init can get so much. A guest without it reports a failed step.
    Some(FirstBoot {
        user_data: "too long".to_owned(),
        ..FirstBoot::default()
    })
}

/// The id of the guest's own request that created this VM. Empty if no guest asked for the VM, or the request is no
/// longer recorded.
fn asked_for(state: &State, vm: &Vm) -> String {
    let (true, Some(parent), Some(operation)) = (vm.by_guest, &vm.parent, vm.operation) else {
        return String::new();
    };
    let prefix = request_prefix(parent.vm);

    let found = state
        .requests
        .beginning_with(&vm.ownership.owner, &prefix)
        .find(
            |(_, record)| matches!(record.outcome, Ok(Response::Operation(id)) if id == operation),
        );
    found.map_or_else(String::new, |(rest, _)| rest.to_owned())
}

/// A hash of the VM's id for one purpose.
fn derived(purpose: &str, vm: VmId) -> [u8; 32] {
    Sha256::new()
        .chain_update(purpose)
        .chain_update([0])
        .chain_update(vm.0.to_be_bytes())
        .finalize()
        .into()
}

/// A machine id of 128 bits, as in machine-id(5).
fn machine_id(vm: VmId) -> String {
    storage::blobs::hex(&derived("machine-id", vm)[..16])
}

/// The MAC address of a VM's network card: locally administered, unicast.
pub fn mac(vm: VmId) -> [u8; 6] {
    let digest = derived("mac", vm);
    [
        (digest[0] & 0xfc) | 0x02,
        digest[1],
        digest[2],
        digest[3],
        digest[4],
        digest[5],
    ]
}

/// The network settings of a VM. Each guest has its own isolated network, so all guests use the same addresses.
pub fn network(vm: VmId) -> Network {
    Network {
        mac: mac(vm).to_vec(),
        address: "10.0.2.15".to_owned(),
        prefix: 24,
        gateway: HOST.to_string(),
        dns: NAME_SERVER.to_string(),
        search: Vec::new(),
    }
}

/// The network settings of a VM in its group's network.
fn group_network(group: &InGroup) -> Network {
    let number = number(group);
    Network {
        mac: group::mac(number).to_vec(),
        address: address(group),
        prefix: group::PREFIX,
        gateway: String::new(),
        dns: String::new(),
        search: Vec::new(),
    }
}

/// A member's number in its group. Groups are small enough for a `u8`.
pub fn number(group: &InGroup) -> u8 {
    u8::try_from(group.number).unwrap_or(u8::MAX)
}

/// Returns a member's address on its group's network.
pub fn address(group: &InGroup) -> String {
    group::address(number(group)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_derives_from_an_id_is_well_formed_and_different_for_each() {
        let (one, other) = (VmId(1), VmId(2));
        assert_eq!(machine_id(one), machine_id(one));
        assert_ne!(machine_id(one), machine_id(other));
        assert_eq!(machine_id(one).len(), 32);
        for vm in (0..100).map(VmId) {
            let first = mac(vm)[0];
            assert_eq!(
                (first & 1, first & 2),
                (0, 2),
                "locally administered, and unicast"
            );
        }
        assert_ne!(mac(one), mac(other));
    }
}
