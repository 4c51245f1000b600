//! Plugs devices of the host into a `q35`, and unplugs them.
//!
//! A device writes to guest memory without the kernel's tracking. Plugging it in pins all pages, which marks them as written.
//! So the next capture copies all of them, provided that no scan removes the marks while a device is plugged in.

use std::{collections::BTreeSet, time::Duration};

use os::{
    failpoint,
    vfio::{self, Passed},
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Machine, MachineError, capture::Early, system};
use crate::{
    qmp::{DeviceAdd, DeviceDel, Event, QmpError, QomList},
    spec::FREE_PORTS,
};

/// Prefix of the ids of the devices. The number of the port follows.
const PREFIX: &str = "host-device";
/// How long a guest may take to release its devices, and the process of another VM to end.
const TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(50);
/// Memory that QEMU may pin beyond the guest's, for firmware, bytes.
const OTHER_MEMORY: u64 = 256 << 20;

impl Machine {
    /// Plugs in those devices that are missing, each into the port of its position. Returns false if none was missing.
    pub async fn plug(&mut self, devices: &[Passed]) -> Result<bool, MachineError> {
        let (present, mut is_new) = (self.plugged().await?, false);
        // The disk for the first boot has the last port until the guest runs.
        for (port, device) in (0..FREE_PORTS - u32::from(self.record.has_seed)).zip(devices) {
            let mut added = Ok(());
            if !present.contains(&format!("{PREFIX}{port}")) {
                (added, is_new) = (self.add(port, device).await, true);
            }
            // QEMU keeps the open file. Its user id will belong to another VM one day.
            vfio::allow(device.group, None).map_err(system("cannot protect a device"))?;
            added?;
        }
        Ok(is_new)
    }

    async fn add(&mut self, port: u32, device: &Passed) -> Result<(), MachineError> {
        let deadline = Instant::now() + TIMEOUT;
        while vfio::is_busy(device.group) {
            if Instant::now() > deadline {
                return Err(MachineError::NotReady(
                    "another process of the host has its device",
                ));
            }
            sleep(PAUSE).await;
        }
        self.update_record(|record| record.has_devices = true)?;
        (self.early, self.prepared) = (Early::new(None, &self.record), None);
        let bytes = Some(self.record.hardware.memory_bytes + OTHER_MEMORY);
        let pid = Pid::from_raw(self.process.id().pid.cast_signed());
        prlimit(
            pid,
            Resource::Memlock,
            Rlimit {
                current: bytes,
                maximum: bytes,
            },
        )
        .map_err(|error| system("cannot let QEMU pin its memory")(error.into()))?;
        let user = self.record.user.map(|(user, _)| user);
        vfio::allow(device.group, user).map_err(system("cannot give QEMU a device"))?;
        failpoint::reached("device.allowed");
        let (id, bus) = (format!("{PREFIX}{port}"), format!("port{port}"));
        let options =
            json!({"driver": "vfio-pci", "id": id, "bus": bus, "sysfsdev": device.folder});
        self.qmp.run(DeviceAdd(options)).await?;
        failpoint::reached("device.plugged");
        Ok(())
    }

    /// Returns the ids of the devices that are plugged in. Only QEMU knows them: a guest can eject a device at any time.
    pub async fn plugged(&self) -> Result<BTreeSet<String>, MachineError> {
        if !self.record.has_devices {
            return Ok(BTreeSet::new());
        }
        let path = "/machine/peripheral".to_owned();
        let all = self.qmp.run(QomList { path }).await?.into_iter();
        Ok(all
            .map(|device| device.name)
            .filter(|id| id.starts_with(PREFIX))
            .collect())
    }

    /// Unplugs all devices. The guest must run.
    pub async fn unplug(&mut self) -> Result<(), MachineError> {
        while let Ok(event) = self.events.try_recv() {
            self.note(&event);
        }
        let mut left = self.plugged().await?;
        for id in left.clone() {
            match self.qmp.run(DeviceDel { id }).await {
                // QEMU refuses a second request while the guest handles the first one.
                Err(QmpError::Refused { reason, .. }) => {
                    tracing::debug!(reason, "cannot request a device back")
                }
                Err(error) => return Err(error.into()),
                Ok(_) => {}
            }
        }
        failpoint::reached("device.unplugging");
        let deadline = Instant::now() + TIMEOUT;
        while !left.is_empty() {
            let event = match self.event(deadline, "unplugging a device").await {
                Err(MachineError::TimedOut(_)) => return Err(MachineError::DeviceKept(TIMEOUT)),
                event => event?,
            };
            if let Event::DeviceDeleted { device: Some(id) } = &event {
                left.remove(id);
            }
            self.note(&event);
        }
        failpoint::reached("device.unplugged");
        self.update_record(|record| record.has_devices = false)
    }
}
