//! Creates, resizes and deletes volumes, and records reports about their files.

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc};

use super::{
    fields::{check_labels, invalid},
    removal, volume_location,
};
use crate::{
    command::{CreateVolume, DeleteVolume, ResizeVolume},
    features::RELEASE_0_8,
    ids::{VmId, VolumeId},
    kind::ObjectKind,
    model::{Millis, ObjectId, State, Volume},
    names,
    owners::{Actor, Owned as _, Ownership},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Permitted size limits in bytes.
const LIMITS: RangeInclusive<u64> = (1 << 20)..=(1 << 50);

pub(super) fn create(
    state: &mut State,
    by: &Actor,
    now: Millis,
    command: &CreateVolume,
) -> Outcome {
    names::check_volume_name(&command.name)?;
    names::check_owner("owner", &by.owner)?;
    check_labels(&command.labels)?;
    check_unique(state, by, command)?;

    let mut volume = Volume {
        id: command.id,
        name: command.name.clone(),
        ownership: Ownership::of(by.owner.as_str()),
        writers: BTreeSet::new(),
        labels: command.labels.clone(),
        location: volume_location::choose(state, by, &command.placing, &command.candidates)?,
        limit_bytes: command.limit_bytes,
        used_bytes: 0,
        has_folder: false,
        created_at: now,
    };
    volume.has_folder = volume.is_host_folder();
    check_limit(&volume, command.limit_bytes)?;
    state.check_volume_quota(&by.owner, 1, command.limit_bytes)?;

    state.volumes.insert(command.id, Arc::new(volume));
    Ok(Response::Volume(command.id))
}

fn check_unique(state: &State, by: &Actor, command: &CreateVolume) -> Result<(), Rejection> {
    let CreateVolume { id, name, .. } = command;
    if state
        .volumes_of(&by.owner)
        .any(|volume| volume.name == *name)
    {
        return Err(Rejection::NameTaken {
            kind: ObjectKind::Volume,
            name: name.clone(),
        });
    }
    if state.volumes.contains_key(id) || state.tombstones.contains_key(&ObjectId::Volume(*id)) {
        return Err(removal::id_taken(ObjectKind::Volume, id));
    }
    Ok(())
}

fn check_limit(volume: &Volume, limit_bytes: u64) -> Result<(), Rejection> {
    if limit_bytes == 0 && volume.is_host_folder() {
        return Ok(());
    }

    if !LIMITS.contains(&limit_bytes) {
        return Err(invalid(
            "size",
            Problem::SizeOutOfRange {
                min: *LIMITS.start(),
                max: *LIMITS.end(),
            },
        ));
    }
    // Quotas count limits, so a limit below the usage would hide files from them.
    if limit_bytes < volume.used_bytes {
        return Err(invalid(
            "size",
            Problem::BelowVolumeUsage {
                used: volume.used_bytes,
            },
        ));
    }
    Ok(())
}

pub(super) fn resize(state: &mut State, by: &Actor, command: &ResizeVolume) -> Outcome {
    let volume = names::volume(state, by, &command.volume)?;
    volume.check_ruled_by(by)?;
    if volume.is_host_folder() && !by.is_admin {
        return Err(invalid("size", Problem::HostFolderNeedsAdmin));
    }

    check_limit(volume, command.limit_bytes)?;
    let added_bytes = command.limit_bytes.saturating_sub(volume.limit_bytes);
    state.check_volume_quota(&volume.ownership.owner, 0, added_bytes)?;

    let id = volume.id;
    state
        .volumes
        .change(&id, |volume| volume.limit_bytes = command.limit_bytes);
    Ok(Response::Volume(id))
}

pub(super) fn delete(
    state: &mut State,
    by: &Actor,
    now: Millis,
    command: &DeleteVolume,
) -> Outcome {
    let volume = Arc::clone(names::volume(state, by, &command.volume)?);
    volume.check_ruled_by(by)?;
    let id = volume.id;
    if !command.force {
        removal::refuse_dependents(
            ObjectKind::Volume,
            &volume.name,
            removal::dependents_of_volume(state, by, id),
        )?;
    }

    let vms: Vec<VmId> = state.vms.mounting(id).map(|vm| vm.id).collect();
    for vm in vms {
        unmount(state, vm, id);
    }
    state.volumes.remove(&id);

    // Any node may have the remains of an interrupted move.
    let nodes = state
        .nodes
        .values()
        .filter(|node| node.has_started())
        .map(|node| node.id)
        .collect();
    removal::bury(state, now, ObjectId::Volume(id), &volume.name, &nodes);
    Ok(Response::DeletedVolume(id))
}

fn unmount(state: &mut State, id: VmId, volume: VolumeId) {
    let keeps_path = state.has_feature(RELEASE_0_8);
    // Mounts are indexed, so the VM is inserted again.
    if let Some(mut vm) = state.vms.remove(&id) {
        let changed = Arc::make_mut(&mut vm);
        changed.spec.attachments.volumes.retain(|_, mount| {
            mount.is_missing |= mount.volume == volume;
            keeps_path || !mount.is_missing
        });
        changed.generation += 1;
        state.vms.insert(id, vm);
    }
}

/// Never refused: the volume may be gone.
pub(super) fn report_created(state: &mut State, id: VolumeId) -> Outcome {
    state.volumes.change(&id, |volume| volume.has_folder = true);
    Ok(Response::Done)
}

/// Never refused: the volumes may be gone.
pub(super) fn report_usage(state: &mut State, used: &[(VolumeId, u64)]) -> Outcome {
    for (id, bytes) in used {
        state
            .volumes
            .change(id, |volume| volume.used_bytes = *bytes);
    }
    Ok(Response::Done)
}
