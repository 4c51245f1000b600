//! The disk with the settings for the first boot of a guest. It is removed when the guest runs, so that forks and
//! snapshots need no copy of it.

use std::{
    fs, io,
    os::unix::fs::{PermissionsExt as _, chown},
    time::Duration,
};

use tokio::time::Instant;

use super::{Machine, MachineError, system};
use crate::{
    layout::VmDir,
    qmp::{BlockdevDel, DeviceDel, Event, QomList},
    spec::SEED,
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
    let written = remove(dir)
        .and_then(|()| fs::write(&path, []))
        .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o600)))
        .and_then(|()| fs::write(&path, content))
        .and_then(|()| match user {
            Some((uid, gid)) => chown(&path, Some(uid), Some(gid)),
            None => Ok(()),
        });
    written.map_err(system("cannot write the disk for the first boot"))
}

fn remove(dir: &VmDir) -> io::Result<()> {
    match fs::remove_file(dir.seed()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

impl Machine {
    /// Notes that the guest has released the disk.
    pub(super) fn note_seed(&mut self, event: &Event) {
        if let Event::DeviceDeleted { device } = event {
            self.seed_is_gone |= device.as_deref() == Some(SEED);
        }
    }

    /// Removes the disk with the settings for the first boot, if the machine has one. The guest must run.
    ///
    /// # Errors
    /// [`MachineError::NotReady`] if the guest does not release the disk.
    pub async fn detach_seed(&mut self) -> Result<(), MachineError> {
        if !self.record.has_seed {
            return Ok(());
        }
        // QEMU refuses a second request while the guest still handles the first one.
        let asked = self
            .qmp
            .run(DeviceDel {
                id: SEED.to_owned(),
            })
            .await;
        if let Err(error) = asked {
            tracing::debug!(%error, "QEMU did not accept the request to remove the disk for the first boot");
            let path = "/machine/peripheral".to_owned();
            let devices = self.qmp.run(QomList { path }).await?;
            // The guest may have released the disk while no agent was there.
            self.seed_is_gone |= !devices.iter().any(|device| device.name == SEED);
        }
        let deadline = Instant::now() + TIMEOUT;
        while !self.seed_is_gone {
            let event = self
                .event(deadline, "removing the disk for the first boot")
                .await;
            let event = event.map_err(|error| match error {
                MachineError::TimedOut(_) => MachineError::NotReady(
                    "the guest still uses the disk with the settings for its first boot; unmount the disk labelled \
                     CIDATA in the guest and try again",
                ),
                other => other,
            })?;
            self.note(&event);
        }
        let node_name = SEED.to_owned();
        self.qmp.run(BlockdevDel { node_name }).await?;
        remove(&self.dir).map_err(system("cannot remove the disk for the first boot"))?;
        self.update_record(|record| record.has_seed = false)
    }
}
