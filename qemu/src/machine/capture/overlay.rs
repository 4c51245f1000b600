//! The writable layer of the disk, as a capture sees it. A layer that the guest has not written stays in use.

use super::{
    errors::{CaptureError, memory},
    request::Expected,
};
use crate::{
    hardware::Device,
    machine::{chain::DiskChain, copy, instance::Instance},
};

/// Returns the expected result of a capture. Returns quickly.
pub(in crate::machine) fn expected(vm: &Instance) -> Result<Expected, CaptureError> {
    let layers = if is_untouched(vm)? {
        vm.record.layers[1..].to_vec()
    } else {
        vm.record.layers.clone()
    };
    let hardware = vm.record.hardware.clone();
    Ok(Expected {
        layers,
        hardware,
        can_be_served: copy::check_source(vm).is_ok(),
    })
}

/// Returns whether nothing was written to the topmost layer. The layer can then be left out of the snapshot. A machine with
/// UEFI's flash memory always needs it, because the capture [adds the variables](crate::machine::uefi) to it.
pub(super) fn is_untouched(vm: &Instance) -> Result<bool, CaptureError> {
    let Some(top) = vm.record.layers.first() else {
        return Ok(false);
    };
    let has_layer_below = vm.record.layers.len() > 1 || vm.record.image_disk.is_some();
    Ok(has_layer_below
        && !vm.has_device(Device::UefiFlash)
        && vm
            .engine
            .overlays
            .is_untouched(top)
            .map_err(memory("read the size of the VM's disk"))?)
}

/// Switches the disk to the next overlay if the current one was written. Returns whether it did. Call this while the
/// guest is paused, or once it is certain that it has written to the disk.
pub(super) async fn switch_if_written(
    vm: &Instance,
    disk: &DiskChain,
) -> Result<bool, CaptureError> {
    let Some(top) = vm.record.layers.first() else {
        return Ok(false);
    };
    if is_untouched(vm)? {
        return Ok(false);
    }

    disk.switch(vm, top).await?;
    Ok(true)
}
