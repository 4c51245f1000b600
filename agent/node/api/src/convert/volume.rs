//! Converts volumes and their mounts.

use common::cluster::clock::timestamp;
use domain::{
    Actor, EVERYONE, Owned as _, State, Vm, Volume, VolumeAccess, VolumeLocation, VolumeRequest,
    VolumeRequests,
};
use proto::v1;

use super::sharing;

/// Maximum number of VMs that the message of a volume names.
const LISTED_VMS: usize = 100;

/// Converts a volume to a message for `by`.
pub fn message(state: &State, by: &Actor, volume: &Volume) -> v1::Volume {
    let (location, host_path) = match &volume.location {
        VolumeLocation::Node { .. } => (v1::VolumeLocation::Node, None),
        VolumeLocation::Shared { .. } => (v1::VolumeLocation::Shared, None),
        VolumeLocation::Host { path, .. } => {
            (v1::VolumeLocation::Host, by.is_admin.then(|| path.clone()))
        }
        VolumeLocation::Lost { .. } => (v1::VolumeLocation::Lost, None),
    };

    let is_owner = volume.ownership.is_ruled_by(by);
    let (visible, hidden): (Vec<_>, Vec<_>) = state
        .vms
        .mounting(volume.id)
        .partition(|vm| vm.ownership.is_seen_by(by));
    let vm_count = visible.len() + if is_owner { hidden.len() } else { 0 };

    v1::Volume {
        id: volume.id.to_string(),
        name: volume.name.clone(),
        owner: volume.ownership.owner.clone(),
        sharing: sharing(&volume.ownership, by),
        writers: is_owner.then(|| writers(volume)),
        labels: volume.labels.clone(),
        limit_bytes: volume.limit_bytes,
        used_bytes: volume.used_bytes,
        location: location.into(),
        node: volume
            .node()
            .map(|node| state.node_name(node))
            .unwrap_or_default(),
        host_path: host_path.unwrap_or_default(),
        read_only: volume.access_of(by) == Some(VolumeAccess::ReadOnly),
        vms: visible
            .iter()
            .take(LISTED_VMS)
            .map(|vm| vm.name_for(by))
            .collect(),
        vm_count: vm_count as u32,
        created_at: Some(timestamp(volume.created_at)),
    }
}

fn writers(volume: &Volume) -> v1::Sharing {
    let mut owners = volume.writers.clone();
    v1::Sharing {
        everyone: owners.remove(EVERYONE),
        owners: owners.into_iter().collect(),
    }
}

/// Reads the volumes of a request for new VMs.
pub fn requests(mounts: &[v1::VolumeMount], drops_inherited: bool) -> VolumeRequests {
    let mounts = mounts.iter().cloned().map(|mount| VolumeRequest {
        path: mount.path,
        volume: mount.volume,
        is_read_only: mount.read_only,
    });
    VolumeRequests {
        mounts: mounts.collect(),
        drops_inherited,
        inherits_read_only: false,
    }
}

/// Converts a stored request back to its message.
pub fn request_message(request: &VolumeRequest) -> v1::VolumeMount {
    v1::VolumeMount {
        path: request.path.clone(),
        volume: request.volume.clone(),
        read_only: request.is_read_only,
    }
}

/// Converts the mounts of a VM to messages for `by`.
pub(super) fn mounts(state: &State, by: &Actor, vm: &Vm) -> Vec<v1::VolumeMount> {
    let messages = vm.spec.present_volumes().map(|(path, mount)| {
        let visible = state
            .volumes
            .get(&mount.volume)
            .filter(|volume| volume.ownership.is_seen_by(by));
        v1::VolumeMount {
            path: path.clone(),
            volume: visible
                .map(|volume| volume.name_for(by))
                .unwrap_or_default(),
            read_only: state
                .volume_access(vm, mount.volume)
                .map_or(mount.is_read_only, VolumeAccess::is_read_only),
        }
    });
    messages.collect()
}

/// One sentence for each mount that the VM can no longer use as it was requested, or could not inherit.
pub fn warnings<'a>(state: &'a State, vm: &'a Vm) -> impl Iterator<Item = String> {
    // All causes have one text: other owners must not learn whether the volume exists.
    let missing = state.missing_volume_paths(vm).into_iter().map(|path| {
        format!(
            "the volume at {path} is not mounted: it is deleted, lost, or not shared with the VM's owner"
        )
    });

    vm.spec
        .present_volumes()
        .filter_map(move |(path, mount)| {
            let problem = match state.volume_access(vm, mount.volume) {
                None if state.volumes.get(&mount.volume)?.is_lost() => "was lost with its node",
                None => "is no longer shared with the VM's owner",
                Some(VolumeAccess::ReadOnly) if !mount.is_read_only => {
                    "is now shared for reading only"
                }
                Some(_) => return None,
            };
            Some(format!("the volume at {path} {problem}"))
        })
        .chain(missing)
}
