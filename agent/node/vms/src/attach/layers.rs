//! Puts the layers of a VM on its layer disk, and asks its guest to mount them.

use std::sync::Arc;

use common::cluster::Cluster;
use domain::{AppLayers, MAX_APP_LAYER_BYTES, MAX_APP_LAYERS, ReportLayers, VmId};
use guest::channel::{
    message::{Mounted, Mounts, request::What},
    mux::Broken,
};
use qemu::layer_disk::{AppLayerDisk, SLOT_BYTES, SLOTS};
use storage::{Storage, errors::StorageError};

use super::guest::{MAX_PROBLEM, ask};
use crate::{
    Gone, VmHandle,
    command::{CommandError, VmCommand},
    guest::{GuestUnreachable, identity, shown},
    launch,
    status::VmPhase,
};

// The state, the engine and the guest do not depend on each other, but must agree.
const _: () = assert!(
    MAX_APP_LAYERS < SLOTS
        && MAX_APP_LAYER_BYTES == SLOT_BYTES
        && SLOT_BYTES == guest::layers::SLOT_BYTES
);

/// Why a guest does not have its layers.
#[derive(Debug, thiserror::Error)]
pub enum AppLayerError {
    /// A file cannot be fetched.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// QEMU does not take the files.
    #[error(transparent)]
    VmCommand(#[from] CommandError),
    /// The VM was deleted.
    #[error(transparent)]
    Gone(#[from] Gone),
    /// The guest cannot be asked.
    #[error("a current `fpguest` in the guest must mount them: {0}")]
    GuestUnreachable(GuestUnreachable),
    /// The guest's own error.
    #[error("{0}")]
    Guest(String),
}

/// Fetches the files of layers.
pub async fn fetch(
    cluster: &Cluster,
    storage: &Arc<Storage>,
    layers: &AppLayers,
) -> Result<AppLayerDisk, StorageError> {
    for layer in layers.slots.values() {
        storage.fetch_image(*layer).await?;
    }
    Ok(launch::layer_disk(&cluster.state(), layers))
}

/// Fails unless a new fork has mounted the layers in which it differs from its snapshot.
pub async fn confirm(handle: &VmHandle, id: VmId, layers: &AppLayers) -> Result<(), AppLayerError> {
    match mount(handle, (id, 1), layers).await?.error {
        error if error.is_empty() => Ok(()),
        error => Err(AppLayerError::Guest(shown(&error, MAX_PROBLEM))),
    }
}

async fn mount(
    handle: &VmHandle,
    (id, boot): (VmId, u64),
    layers: &AppLayers,
) -> Result<Mounted, AppLayerError> {
    let mounts = Mounts {
        incarnation: identity::incarnation(id, boot),
        all: identity::mounts(layers),
    };
    handle.guest().remember(&mounts);
    ask(handle.guest(), What::Mounts(mounts))
        .await
        .map_err(AppLayerError::GuestUnreachable)
}

async fn set_layer_disk(
    cluster: &Cluster,
    storage: &Arc<Storage>,
    handle: &VmHandle,
    layers: &AppLayers,
) -> Result<(), AppLayerError> {
    let layer_disk = fetch(cluster, storage, layers).await?;
    Ok(handle
        .ask(|done| VmCommand::SetLayerDisk { layer_disk, done })
        .await??)
}

/// Changes the layers of a running guest, and reports the result. Fails only if the attempt must be repeated.
pub(super) async fn apply_and_report(
    cluster: &Cluster,
    storage: &Arc<Storage>,
    (vm, boot): (VmId, u64),
    handle: &VmHandle,
    layers: &AppLayers,
) -> Result<(), AppLayerError> {
    set_layer_disk(cluster, storage, handle, layers).await?;

    let Mounted { error, mut used } = match mount(handle, (vm, boot), layers).await {
        Err(error @ AppLayerError::GuestUnreachable(GuestUnreachable::Broken(Broken::Lost(_)))) => {
            return Err(error);
        }
        Err(error) if layers.is_changing && handle.seen().phase == (VmPhase::Running { boot }) => {
            Mounted {
                error: error.to_string(),
                used: layers.slots.keys().copied().collect(),
            }
        }
        answered => answered?,
    };

    used.truncate(SLOTS as usize);
    let problem = shown(&error, MAX_PROBLEM);
    let mut after = AppLayers {
        is_changing: false,
        problem: problem.clone(),
        ..layers.clone()
    };
    after.free_slots(&used);

    if after != *layers {
        // Closes the files of replaced layers, so that deleting them frees their space.
        set_layer_disk(cluster, storage, handle, &after).await?;
        let report = ReportLayers {
            vm,
            boot,
            mounts: after.mounts,
            used,
            problem,
        };
        cluster.report(report.into()).await;
    }
    Ok(())
}
