//! Plugs devices of the host into the VM's machine.

use domain::HostDevice;
use qemu::machine::{Engine, Machine};

use crate::{blocking::blocking, host::devices::binding, vms::command::CommandError};

/// Returns false if all devices were plugged in already.
pub(super) async fn plug(
    engine: &Engine,
    machine: &mut Machine,
    devices: &[HostDevice],
) -> Result<bool, CommandError> {
    let mut passed = Vec::new();
    for device in devices {
        let (data, wanted) = (engine.layout.root().to_owned(), device.clone());
        let taken = blocking(move || Ok(binding::take(&data, &wanted))).await;
        let taken = taken.map_err(Into::into).flatten();
        passed.push(taken.map_err(|error| CommandError::Device(device.address.clone(), error))?);
    }
    Ok(machine.plug(&passed).await?)
}
