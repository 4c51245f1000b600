//! Takes the devices from a guest before a capture, and gives them to it afterwards.

use client::failure::chain;
use common::cluster::Cluster;
use domain::{GuestAgent, OperationId, State, Vm, VmId};
use guest::channel::message::{Answer, Devices, request::What};
use os::failpoint;
use qemu::spec::port_address;

use super::guest::{MAX_PROBLEM, ask};
use crate::{
    Gone, VmHandle, Vms,
    command::{CommandError, VmCommand},
    guest::{GuestUnreachable, shown},
    status::VmPhase,
};

/// Why devices cannot be attached or detached.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// Only a running guest can release a device.
    #[error("it is paused: resume it first")]
    Paused,
    /// The host or QEMU has failed.
    #[error(transparent)]
    VmCommand(#[from] CommandError),
    /// The VM was deleted.
    #[error(transparent)]
    Gone(#[from] Gone),
    /// The guest cannot be asked.
    #[error(transparent)]
    GuestUnreachable(#[from] GuestUnreachable),
    /// The guest's own error.
    #[error("{0}")]
    Guest(String),
}

/// Lets the guest run its hooks, and unplugs its devices. They stay unplugged while the caller's operation needs that.
pub async fn detach(state: &State, vm: &Vm, handle: &VmHandle) -> Result<(), DeviceError> {
    if !vm.spec.has_devices() {
        return Ok(());
    }
    let mut notified = handle.attached.notified.lock().await;
    if handle.ask(|done| VmCommand::HasDevices { done }).await?? {
        if !is_running(handle) {
            return Err(DeviceError::Paused);
        }
        *notified = None;
        tell(state, vm, handle, true).await?;
        failpoint::reached("device.given-up");
    }
    Ok(handle.ask(|done| VmCommand::Unplug { done }).await??)
}

/// Plugs the devices of a running VM in, and lets its guest run its hooks. Does nothing while an operation other than
/// `own` needs them unplugged. A failure becomes a warning of the VM, which is also returned.
pub async fn attach(
    cluster: &Cluster,
    vms: &Vms,
    id: VmId,
    own: Option<OperationId>,
) -> Option<String> {
    let handle = vms.get(id)?;
    let mut notified = handle.attached.notified.lock().await;

    // Read under the lock, so that the state has the operation of an earlier `detach`.
    let state = cluster.state();
    let here = cluster.here();
    let vm = state
        .vms
        .get(&id)
        .filter(|vm| vm.node == here && vm.spec.has_devices())?;
    let devices = state.devices_of(id, here);
    if devices.is_empty()
        || !is_running(&handle)
        || state.unplugging(id).any(|other| Some(other.id) != own)
    {
        return None;
    }

    let result = match handle
        .ask(|done| VmCommand::Plug { devices, done })
        .await
        .ok()?
    {
        Ok(false) if *notified == handle.process() => return None,
        Ok(_) => tell(&state, vm, &handle, false).await,
        Err(error) => Err(error.into()),
    };
    *notified = match result {
        Ok(()) | Err(DeviceError::Guest(_)) => handle.process(),
        Err(_) => None,
    };

    let warning = result
        .err()
        .map(|error| format!("devices: {}", chain(&error)));
    handle.attached.warning.send_replace(warning.clone());
    warning
}

fn is_running(handle: &VmHandle) -> bool {
    matches!(handle.seen().phase, VmPhase::Running { .. })
}

/// Asks the guest to run its hooks. In a guest without our agent, only the kernel learns of the change.
async fn tell(state: &State, vm: &Vm, handle: &VmHandle, detach: bool) -> Result<(), DeviceError> {
    let agent = state
        .images
        .get(&vm.spec.image)
        .map(|image| image.guest_agent);
    if agent != Some(GuestAgent::ForkyPig) || handle.guest().is_absent() {
        return Ok(());
    }

    let ports = (0..vm.spec.attachments.devices.wanted.len())
        .map(port_address)
        .collect();
    let Answer { error } = ask(handle.guest(), What::Devices(Devices { ports, detach })).await?;
    if error.is_empty() {
        Ok(())
    } else {
        Err(DeviceError::Guest(shown(&error, MAX_PROBLEM)))
    }
}
