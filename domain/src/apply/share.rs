//! Sharing of objects with other owners.

use std::sync::Arc;

use crate::{
    command::{ObjectName, Share},
    model::{Millis, State, Volume},
    names,
    owners::{Actor, EVERYONE, Owned, Ownership},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Maximum number of individual owners that an object can be shared with.
const MAX_SHARED: usize = 64;

pub(super) fn share(state: &mut State, by: &Actor, now: Millis, command: &Share) -> Outcome {
    let with = command.with.as_deref();
    let stop = command.stop;
    if let Some(with) = with {
        names::check_owner("with", with)?;
    }
    if command.is_writable && (stop || !matches!(command.object, ObjectName::Volume(_))) {
        return Err(super::fields::invalid(
            "writable",
            Problem::OnlyVolumesAreWritable,
        ));
    }

    match &command.object {
        ObjectName::Image(name) => {
            let id = ruled(names::image(state, by, name)?, by, with, stop)?.id;
            if let Some(image) = state.images.get_mut(&id) {
                set(Arc::make_mut(image).ownership_mut(), with, stop);
            }
            Ok(Response::Image(id))
        }
        ObjectName::Vm(name) => {
            let id = ruled(names::vm(state, by, name)?, by, with, stop)?.id;
            state
                .vms
                .change(&id, |vm| set(vm.ownership_mut(), with, stop));
            Ok(Response::Vm(id))
        }
        ObjectName::Snapshot(name) => {
            let id = ruled(names::snapshot(state, by, name)?, by, with, stop)?.id;
            if let Some(snapshot) = state.snapshots.get_mut(&id) {
                set(Arc::make_mut(snapshot).ownership_mut(), with, stop);
            }
            super::resized::release_unshared(state, now);
            Ok(Response::Snapshot(id))
        }
        ObjectName::Volume(name) => {
            let id = ruled(names::volume(state, by, name)?, by, with, stop)?.id;
            state.volumes.change(&id, |volume| {
                set(&mut volume.ownership, with, stop);
                set_writer(volume, with.unwrap_or(EVERYONE), command.is_writable);
            });
            Ok(Response::Volume(id))
        }
    }
}

/// Returns the object if `by` may share it and the limit is not exceeded.
fn ruled<'a, T: Owned>(
    found: &'a Arc<T>,
    by: &Actor,
    with: Option<&str>,
    stop: bool,
) -> Result<&'a Arc<T>, Rejection> {
    found.check_ruled_by(by)?;
    let shared = &found.ownership().shared_with;
    let is_more = with.is_some_and(|with| !stop && !shared.contains(with));
    if is_more && shared.len() >= MAX_SHARED {
        return Err(super::fields::invalid(
            "with",
            Problem::TooManyReaders { max: MAX_SHARED },
        ));
    }
    Ok(found)
}

fn set(ownership: &mut Ownership, with: Option<&str>, stop: bool) {
    match (with, stop) {
        (None, stop) => ownership.everyone = !stop,
        // The owner sees the object anyway.
        (Some(with), false) if with != ownership.owner => {
            ownership.shared_with.insert(with.to_owned());
        }
        (Some(_), false) => {}
        (Some(with), true) => {
            ownership.shared_with.remove(with);
        }
    }
}

fn set_writer(volume: &mut Volume, reader: &str, may_write: bool) {
    if may_write && reader != volume.ownership.owner {
        volume.writers.insert(reader.to_owned());
    } else {
        volume.writers.remove(reader);
    }
}
