//! Limits the rates of a machine's disks.
//!
//! The limits belong to the devices, not to block nodes. So they stay when layers are switched, do not slow merges
//! down, and are in no stream. `stop` completes waiting requests at once, and QEMU delays later ones to make up for it.

use super::{
    errors::MachineError,
    instance::{DiskRates, Instance},
};
use crate::{hardware::Device, layer_disk, qmp::BlockSetIoThrottle, spec::ROOT_DISK};

pub(super) async fn set(vm: &Instance, rates: DiskRates) -> Result<(), MachineError> {
    let has_root = vm.has_device(Device::Disk) && !vm.record.layers.is_empty();
    let disks = [
        has_root.then_some(ROOT_DISK),
        vm.has_device(Device::AppLayerDisk)
            .then_some(layer_disk::ID),
    ];

    for disk in disks.into_iter().flatten() {
        // A PCI device only wraps the virtio device that has the disk.
        let is_virtio = disk != ROOT_DISK || !vm.has_device(Device::Sata);
        let id = if is_virtio && vm.record.hardware.machine.has_pci() {
            format!("{disk}/virtio-backend")
        } else {
            disk.to_owned()
        };
        let throttle = BlockSetIoThrottle {
            id,
            group: "disks",
            bps: rates.bytes,
            iops: rates.operations,
            ..BlockSetIoThrottle::default()
        };
        vm.qmp.run(throttle).await?;
    }
    Ok(())
}
