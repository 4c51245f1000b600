//! Changes the application layers of VMs.

use super::{
    fields::invalid,
    guest_paths,
    preconditions::{self, check_running_or_stopped},
};
use crate::{
    command::{MountRequest, ReportLayers},
    ids::ImageId,
    kind::ObjectKind,
    model::{AppLayers, GuestAgent, MAX_APP_LAYERS, Mount, Phase, State, VmSpec},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Maximum number of paths with layers in one VM. They are part of the greeting of its guest, whose size is limited.
const MAX_PATHS: usize = 8;

/// Refuses invalid paths.
pub(super) fn check(requests: &[MountRequest]) -> Result<(), Rejection> {
    requests
        .iter()
        .try_for_each(|request| guest_paths::check("layer", &request.path))
}

/// Returns the layers of `spec` after checked requests. Other paths stay as they are.
pub(super) fn changed(
    state: &State,
    by: &Actor,
    spec: &VmSpec,
    requests: &[MountRequest],
) -> Result<AppLayers, Rejection> {
    let before = &spec.attachments.layers;
    if requests.is_empty() {
        return Ok(before.clone());
    }

    let image = state.images.get(&spec.image);
    if image.is_some_and(|image| image.guest_agent != GuestAgent::ForkyPig) {
        return Err(no_agent());
    }
    if spec.disk_bytes == 0 {
        return Err(invalid("layer", Problem::LayerWithoutDisk));
    }

    let mut mounts = before.mounts.clone();
    for MountRequest {
        path,
        layers,
        is_read_only,
    } in requests
    {
        let was_there = mounts.remove(path).is_some();
        if layers.is_empty() && !was_there && before.problem.is_empty() {
            return Err(invalid(
                "layer",
                Problem::NothingAtPath { path: path.clone() },
            ));
        }
        guest_paths::check_apart("layer", path, mounts.keys())?;

        if !layers.is_empty() {
            let mount = Mount {
                layers: find(state, by, layers)?,
                is_read_only: *is_read_only,
            };
            mounts.insert(path.clone(), mount);
        }
        if mounts.len() > MAX_PATHS {
            return Err(invalid(
                "layer",
                Problem::TooManyLayerPaths { max: MAX_PATHS },
            ));
        }
    }

    before.with(mounts).ok_or_else(too_many)
}

pub(super) fn no_agent() -> Rejection {
    invalid("layer", Problem::LayerWithoutAgent)
}

pub(super) fn too_many() -> Rejection {
    invalid(
        "layer",
        Problem::TooManyLayers {
            max: MAX_APP_LAYERS,
        },
    )
}

/// Finds the layers of one path.
fn find(state: &State, by: &Actor, named: &[String]) -> Result<Vec<ImageId>, Rejection> {
    let mut found = Vec::new();
    for name in named {
        let layer = names::layer(state, by, name)?;
        if found.contains(&layer.id) {
            return Err(invalid("layer", Problem::LayerTwice { name: name.clone() }));
        }
        if layer.is_lost() {
            return Err(Rejection::WrongState {
                kind: ObjectKind::Layer,
                name: name.clone(),
                problem: Problem::LayerLost,
            });
        }
        found.push(layer.id);
    }
    Ok(found)
}

pub(super) fn set(state: &mut State, by: &Actor, vm: &str, requests: &[MountRequest]) -> Outcome {
    check(requests)?;
    let vm = names::vm(state, by, vm)?;
    vm.check_ruled_by(by)?;
    // The snapshot of an open operation must list all layers that its guest may use.
    preconditions::check_free(state, vm)?;
    preconditions::check_whole(state, vm)?;
    preconditions::check_not_captured(state, vm, by)?;
    check_running_or_stopped(vm)?;

    let id = vm.id;
    let mut layers = changed(state, by, &vm.spec, requests)?;
    guest_paths::check_layers_apart(&layers, &vm.spec.attachments.volumes)?;
    if vm.phase == Phase::Stopped {
        layers.free_slots(&[]);
    }
    state.vms.change(&id, |vm| {
        vm.spec.attachments.layers = layers;
        vm.generation += 1;
    });
    Ok(Response::Vm(id))
}

/// Never refused: the VM may be gone or restarted, or have other mounts by now.
pub(super) fn report(state: &mut State, report: &ReportLayers) -> Outcome {
    state.vms.change(&report.vm, |vm| {
        let layers = &mut vm.spec.attachments.layers;
        if vm.boot == report.boot && layers.mounts == report.mounts {
            layers.free_slots(&report.used);
            layers.is_changing = false;
            layers.problem.clone_from(&report.problem);
        }
    });
    Ok(Response::Done)
}
