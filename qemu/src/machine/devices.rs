//! Plugs devices of the host into a `q35`, and unplugs them.
//!
//! A device writes to guest memory without the kernel's tracking. Plugging it in pins all pages, which marks them as
//! written. So the next capture copies all of them, provided that no scan removes the marks while a device is plugged
//! in.

use std::{collections::BTreeSet, os::unix::fs::symlink, path::PathBuf, time::Duration};

use os::{
    failpoint,
    vfio::{self, Passed},
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    capture::Capturer,
    errors::{MachineError, NotReady, system},
    instance::Instance,
};
use crate::{
    layout::make_open_folders,
    loan::{Loan, Mode},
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

const CANNOT_GIVE: &str = "cannot give QEMU a device";

/// Plugs in those devices that are missing, each into the port of its position. Returns false if none was missing.
pub(super) async fn plug(
    vm: &mut Instance,
    capturer: &mut Capturer,
    devices: &[Passed],
) -> Result<bool, MachineError> {
    let present = plugged(vm).await?;
    let mut is_new = false;

    // The disk for the first boot has the last port until the guest runs.
    for (port, device) in (0..FREE_PORTS - u32::from(vm.record.has_seed)).zip(devices) {
        if !present.contains(&format!("{PREFIX}{port}")) {
            add(vm, capturer, port, device).await?;
            is_new = true;
        }
    }
    Ok(is_new)
}

async fn add(
    vm: &mut Instance,
    capturer: &mut Capturer,
    port: u32,
    device: &Passed,
) -> Result<(), MachineError> {
    let deadline = Instant::now() + TIMEOUT;
    // An agent that ended before QEMU took the group has left it among the loans.
    vm.lend(Vec::new()).await?;
    while vfio::is_busy(device.group) {
        if Instant::now() > deadline {
            return Err(NotReady::DeviceBusy.into());
        }
        sleep(PAUSE).await;
    }

    vm.update_record(|record| record.has_devices = true)?;
    capturer.stop_scanning();

    let bytes = Some(vm.record.hardware.memory_bytes + OTHER_MEMORY);
    let pid = Pid::from_raw(vm.pid().cast_signed());
    prlimit(
        pid,
        Resource::Memlock,
        Rlimit {
            current: bytes,
            maximum: bytes,
        },
    )
    .map_err(|error| system("cannot let QEMU pin its memory")(error.into()))?;

    let id = format!("{PREFIX}{port}");
    let bus = format!("port{port}");
    let options = json!({"driver": "vfio-pci", "id": id, "bus": bus, "sysfsdev": device.folder});
    lend_and_add(vm, device, DeviceAdd(options)).await?;
    failpoint::reached("device.plugged");
    Ok(())
}

/// Lends QEMU the files of VFIO. QEMU reads the number of the group from `/sys`, so its root folder gets that one link.
async fn lend_and_add(
    vm: &Instance,
    device: &Passed,
    command: DeviceAdd,
) -> Result<(), MachineError> {
    let root = PathBuf::from(format!("/proc/{}/root", vm.pid()));
    let folder = root.join(device.folder.strip_prefix("/").unwrap_or(&device.folder));
    let link = folder.join("iommu_group");
    if !link.is_symlink() {
        make_open_folders(&root, &device.folder)
            .and_then(|()| symlink(device.group.to_string(), &link))
            .map_err(system(CANNOT_GIVE))?;
    }
    failpoint::reached("device.allowed");

    let group = vfio::group_file(device.group).display().to_string();
    let loans = [vfio::CONTAINER.to_owned(), group].map(|path| Loan::once(path, Mode::ReadWrite));
    vm.run_with(loans.into(), command).await?;
    // QEMU does not take a file that it has open for another device.
    vm.lend(Vec::new()).await
}

/// Returns the ids of the devices that are plugged in. Only QEMU knows them: a guest can eject a device at any time.
pub(super) async fn plugged(vm: &Instance) -> Result<BTreeSet<String>, MachineError> {
    if !vm.record.has_devices {
        return Ok(BTreeSet::new());
    }
    let path = "/machine/peripheral".to_owned();
    let all = vm.qmp.run(QomList { path }).await?.into_iter();
    Ok(all
        .map(|device| device.name)
        .filter(|id| id.starts_with(PREFIX))
        .collect())
}

/// Unplugs all devices. The guest must run.
pub(super) async fn unplug(vm: &mut Instance) -> Result<(), MachineError> {
    vm.drain_events();
    let mut left = plugged(vm).await?;
    for id in left.clone() {
        match vm.qmp.run(DeviceDel { id }).await {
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
        let event = match vm.event(deadline, "unplugging a device").await {
            Err(MachineError::TimedOut(_)) => return Err(MachineError::DeviceKept(TIMEOUT)),
            event => event?,
        };
        if let Event::DeviceDeleted { device: Some(id) } = &event {
            left.remove(id);
        }
        vm.note(&event);
    }
    failpoint::reached("device.unplugged");

    vm.update_record(|record| record.has_devices = false)
}
