//! The disk with the settings for the first boot of a guest. It is removed or emptied when the guest runs, so that
//! forks and snapshots need no copy of it.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, chown},
    time::Duration,
};

use os::files::remove_if_there;
use tokio::time::Instant;

use super::{
    errors::{MachineError, NotReady, system},
    instance::Instance,
    nodes::{block_nodes, switch_node},
};
use crate::{
    hardware::Device,
    layout::VmDir,
    qmp::{BlockdevDel, DeviceDel, QomList},
    spec::{NO_SEED, SEED},
};

/// How long the guest may take to release the disk. Linux needs a tenth of a second, in emulation up to two seconds.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Writes the disk. Only `user` (user id and group id) can read it: it can contain secrets.
pub(super) fn write(
    dir: &VmDir,
    content: &[u8],
    user: Option<(u32, u32)>,
) -> Result<(), MachineError> {
    let path = dir.seed();
    let written = remove_if_there(&path)
        .and_then(|()| fs::write(&path, []))
        .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o600)))
        .and_then(|()| fs::write(&path, content))
        .and_then(|()| match user {
            Some((uid, gid)) => chown(&path, Some(uid), Some(gid)),
            None => Ok(()),
        });
    written.map_err(system("cannot write the disk for the first boot"))
}

/// Removes the disk with the settings for the first boot, if the machine has one. The guest must run.
///
/// # Errors
/// [`NotReady::SeedInUse`] if the guest does not release the disk.
pub(super) async fn detach(vm: &mut Instance) -> Result<(), MachineError> {
    if !vm.record.has_seed {
        return Ok(());
    }

    if vm.has_device(Device::SeedDrive) {
        switch_node(&vm.qmp, SEED, NO_SEED).await?;
    } else {
        unplug(vm).await?;
    }

    // An earlier agent may have removed the node already.
    if block_nodes(&vm.qmp).await?.contains(SEED) {
        let node_name = SEED.to_owned();
        vm.qmp.run(BlockdevDel { node_name }).await?;
    }
    remove_if_there(&vm.dir.seed()).map_err(system("cannot remove the disk for the first boot"))?;
    vm.update_record(|record| record.has_seed = false)
}

/// Asks the guest to release the device, and waits for that.
async fn unplug(vm: &mut Instance) -> Result<(), MachineError> {
    // QEMU refuses a second request while the guest still handles the first one.
    let requested = vm
        .qmp
        .run(DeviceDel {
            id: SEED.to_owned(),
        })
        .await;
    if let Err(error) = requested {
        tracing::debug!(%error, "QEMU did not accept the request to remove the disk for the first boot");
        let path = "/machine/peripheral".to_owned();
        let devices = vm.qmp.run(QomList { path }).await?;
        // The guest may have released the disk while no agent was there.
        vm.reported.seed_released |= !devices.iter().any(|device| device.name == SEED);
    }

    let deadline = Instant::now() + TIMEOUT;
    while !vm.reported.seed_released {
        let event = vm
            .event(deadline, "removing the disk for the first boot")
            .await;
        let event = event.map_err(|error| match error {
            MachineError::TimedOut(_) => NotReady::SeedInUse.into(),
            other => other,
        })?;
        vm.note(&event);
    }
    Ok(())
}
