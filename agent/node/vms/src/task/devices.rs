//! Plugs devices of the host into the VM's machine.

use common::{blocking::blocking, host::devices::binding};
use domain::HostDevice;
use qemu::machine::{Engine, Machine};

use super::VmTask;
use crate::command::CommandError;

impl VmTask {
    pub(super) async fn plug_devices(
        &mut self,
        devices: &[HostDevice],
    ) -> Result<bool, CommandError> {
        let machine = self.machine.as_mut().ok_or(CommandError::NoProcess)?;
        let result = plug(&self.engine, machine, devices).await;
        if let Err(CommandError::Machine(error)) = &result {
            self.disconnect_if_silent(error);
        }
        result
    }

    pub(super) async fn has_devices(&mut self) -> Result<bool, CommandError> {
        Ok(!self.machine()?.plugged().await?.is_empty())
    }

    pub(super) async fn unplug_devices(&mut self) -> Result<(), CommandError> {
        Ok(self.machine()?.unplug().await?)
    }
}

/// Returns false if all devices were plugged in already.
pub(super) async fn plug(
    engine: &Engine,
    machine: &mut Machine,
    devices: &[HostDevice],
) -> Result<bool, CommandError> {
    let mut passed = Vec::new();
    for device in devices {
        let data = engine.layout.root().to_owned();
        let host_device = device.clone();
        let taken = blocking(move || Ok(binding::take(&data, &host_device))).await;
        let taken = taken.map_err(Into::into).flatten();
        passed.push(taken.map_err(|error| CommandError::Device(device.address.clone(), error))?);
    }
    Ok(machine.plug(&passed).await?)
}
