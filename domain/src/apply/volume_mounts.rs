//! Which volumes a new VM mounts, and what its guest may do with them.
//!
//! The rights are always those of the VM's owner, also if an administrator asks.

use super::{fields::invalid, guest_paths};
use crate::{
    command::{VolumeRequest, VolumeRequests},
    features::RELEASE_0_8,
    ids::VolumeId,
    kind::ObjectKind,
    model::{
        GuestAgent, MAX_VOLUME_MOUNTS, State, Vm, VmSource, VmSpec, VolumeAccess, VolumeMount,
        VolumeMounts,
    },
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::Rejection,
};

impl State {
    /// What the guest of `vm` may do with a volume now. `None` if the VM does not mount it, if it is deleted or lost, or
    /// if it is no longer shared with the VM's owner.
    pub fn volume_access(&self, vm: &Vm, volume: VolumeId) -> Option<VolumeAccess> {
        let (_, mount) = vm
            .spec
            .present_volumes()
            .find(|(_, mount)| mount.volume == volume)?;
        access_through(self, &vm.ownership.owner, mount)
    }

    /// The paths at which `vm` lacks a volume, because that is deleted, lost, or not shared with the VM's owner.
    pub fn missing_volume_paths<'a>(&'a self, vm: &'a Vm) -> Vec<&'a str> {
        if self.has_feature(RELEASE_0_8) {
            let mounts = vm.spec.attachments.volumes.iter();
            let missing = mounts.filter(|(_, mount)| mount.is_missing);
            return missing.map(|(path, _)| path.as_str()).collect();
        }

        let source = match vm.source {
            VmSource::Snapshot(id) => self.snapshots.get(&id),
            VmSource::Image => None,
        };
        let Some(source) = source else {
            return Vec::new();
        };

        let mut paths = Vec::new();
        for (path, mount) in &source.spec.attachments.volumes {
            if !vm.spec.attachments.volumes.contains_key(path)
                && access_through(self, &vm.ownership.owner, mount).is_none()
            {
                paths.push(path.as_str());
            }
        }
        paths
    }
}

fn access_through(state: &State, owner: &str, mount: &VolumeMount) -> Option<VolumeAccess> {
    let granted = state
        .volumes
        .get(&mount.volume)
        .filter(|_| !mount.is_missing)?
        .access_of(&Actor::user(owner))?;
    Some(if mount.is_read_only {
        VolumeAccess::ReadOnly
    } else {
        granted
    })
}

/// Sets the volumes of a new VM of `owner`. `spec` has its layers, and the volumes of its source.
pub(super) fn choose(
    state: &State,
    by: &Actor,
    owner: &str,
    spec: &mut VmSpec,
    requests: &VolumeRequests,
) -> Result<(), Rejection> {
    let requested = resolve(state, by, owner, requests)?;
    let image = state.images.get(&spec.image);
    if !requested.is_empty() && image.is_some_and(|image| image.guest_agent != GuestAgent::ForkyPig)
    {
        return Err(no_agent());
    }

    let mounts = &mut spec.attachments.volumes;
    for request in &requests.mounts {
        if mounts.remove(&request.path).is_none() && request.volume.is_empty() {
            return Err(invalid(
                "volume",
                Problem::NothingAtPath {
                    path: request.path.clone(),
                },
            ));
        }
    }
    mounts.retain(|_, mount| !requests.drops_inherited && !has_volume(&requested, mount.volume));
    inherit(state, owner, mounts);
    for mount in mounts.values_mut() {
        mount.is_read_only |= requests.inherits_read_only;
    }

    for (path, mount) in requested {
        guest_paths::check_apart("volume", &path, mounts.keys())?;
        mounts.insert(path, mount);
    }
    check_count(mounts.len())?;
    guest_paths::check_layers_apart(&spec.attachments.layers, &spec.attachments.volumes)
}

/// Reduces the mounts of a fork's source to what `owner` may do. A right that the owner gets later does not revive them.
pub(super) fn inherit(state: &State, owner: &str, mounts: &mut VolumeMounts) {
    mounts.retain(|_, mount| {
        let access = access_through(state, owner, mount);
        mount.is_read_only = access != Some(VolumeAccess::ReadWrite);
        mount.is_missing = access.is_none();
        !mount.is_missing || state.has_feature(RELEASE_0_8)
    });
}

/// Makes the mounts of another owner's VM or snapshot read-only. Otherwise a fork's user would write to that owner without
/// knowing, or that owner's programs to the user's own volume.
pub(super) fn restrict_foreign(state: &State, spec: &mut VmSpec) {
    for mount in spec.attachments.volumes.values_mut() {
        mount.is_read_only |= state.has_feature(RELEASE_0_8);
    }
}

/// Keeps the paths of the volumes that a sandbox does not inherit, so that writes there fail. Its user has not asked to
/// drop them, and the programs of its snapshot may still use them.
pub(super) fn keep_paths(state: &State, spec: &mut VmSpec, inherited: VolumeMounts) {
    if !state.has_feature(RELEASE_0_8) {
        return;
    }
    let mounts = &mut spec.attachments.volumes;
    for (path, mut mount) in inherited {
        let is_free = guest_paths::check_apart("volume", &path, mounts.keys()).is_ok();
        if is_free && check_count(mounts.len() + 1).is_ok() {
            mount.is_missing = true;
            mounts.insert(path, mount);
        }
    }
}

/// Refuses the paths of an imported snapshot's volumes, if no VM could have them.
pub(super) fn check_imported(spec: &VmSpec) -> Result<(), Rejection> {
    let mounts = &spec.attachments.volumes;
    check_count(mounts.len())?;
    for (index, path) in mounts.keys().enumerate() {
        guest_paths::check("volume", path)?;
        guest_paths::check_apart("volume", path, mounts.keys().take(index))?;
    }
    guest_paths::check_layers_apart(&spec.attachments.layers, mounts)
}

/// Validates requests, and returns the mounts that they add.
pub(super) fn resolve(
    state: &State,
    by: &Actor,
    owner: &str,
    requests: &VolumeRequests,
) -> Result<VolumeMounts, Rejection> {
    let (removals, additions): (Vec<_>, Vec<_>) = requests
        .mounts
        .iter()
        .partition(|request| request.volume.is_empty());
    check_count(removals.len().max(additions.len()))?;
    for request in &requests.mounts {
        guest_paths::check("volume", &request.path)?;
    }

    let mut mounts = VolumeMounts::new();
    for request in additions {
        guest_paths::check_apart("volume", &request.path, mounts.keys())?;
        let mount = find(state, by, owner, request)?;
        if has_volume(&mounts, mount.volume) {
            return Err(invalid(
                "volume",
                Problem::VolumeTwice {
                    name: request.volume.clone(),
                },
            ));
        }
        mounts.insert(request.path.clone(), mount);
    }
    Ok(mounts)
}

fn find(
    state: &State,
    by: &Actor,
    owner: &str,
    request: &VolumeRequest,
) -> Result<VolumeMount, Rejection> {
    let volume = names::volume(state, by, &request.volume)?;
    let owner = owner.to_owned();

    let problem = match volume.access_of(&Actor::user(&owner)) {
        None if volume.is_lost() => Problem::VolumeLost,
        None => Problem::VolumeNotShared { owner },
        Some(VolumeAccess::ReadOnly) if !request.is_read_only => Problem::VolumeReadOnly { owner },
        Some(_) => {
            return Ok(VolumeMount {
                volume: volume.id,
                is_read_only: request.is_read_only,
                is_missing: false,
            });
        }
    };
    Err(Rejection::WrongState {
        kind: ObjectKind::Volume,
        name: volume.name_for(by),
        problem,
    })
}

fn has_volume(mounts: &VolumeMounts, volume: VolumeId) -> bool {
    mounts.values().any(|mount| mount.volume == volume)
}

fn check_count(count: usize) -> Result<(), Rejection> {
    if count > MAX_VOLUME_MOUNTS {
        return Err(invalid(
            "volume",
            Problem::TooManyMounts {
                max: MAX_VOLUME_MOUNTS,
            },
        ));
    }
    Ok(())
}

pub(super) fn no_agent() -> Rejection {
    invalid("volume", Problem::NeedsGuestAgent)
}
