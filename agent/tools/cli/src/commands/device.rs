//! `fpagent device`: lists the devices of hosts, and releases them for VMs.

use client::{ask, change, failure::Failure};
use proto::v1::{ListDevicesRequest, ReclaimDeviceRequest, ReleaseDeviceRequest};

use crate::{
    args::device::{DeviceArg, DeviceCommand},
    context::Context,
    views::device::DeviceView,
};

pub(crate) async fn run(context: &Context, command: DeviceCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        DeviceCommand::Ls => {
            let listed = ask!(reach, devices.list_devices, ListDevicesRequest {})?;
            let mut parts = listed;
            let mut all = Vec::new();
            while let Some(part) = parts.message().await? {
                all.extend(part.devices.into_iter().map(DeviceView::from));
            }
            context.list(&all)
        }
        DeviceCommand::Release { device, name } => {
            let request = ReleaseDeviceRequest {
                node: device.node,
                address: device.address,
                name,
                request_id: device.change.id(),
            };
            let released = change!(reach, devices.release_device, request)?;
            context.one(DeviceView::from(released))
        }
        DeviceCommand::Reclaim(DeviceArg {
            node,
            address,
            change,
        }) => {
            let request = ReclaimDeviceRequest {
                node,
                address,
                request_id: change.id(),
            };
            let reclaimed = change!(reach, devices.reclaim_device, request)?;
            context.one(DeviceView::from(reclaimed))
        }
    }
}
