//! `fpagent device`: lists the devices of hosts, and releases them for VMs.

use client::failure::Failure;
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
            let listed = reach.call(async |attempt| {
                attempt
                    .devices()
                    .list_devices(attempt.request(ListDevicesRequest {}))
                    .await
            });
            let (mut parts, mut all) = (listed.await?, Vec::new());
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
            let released = reach.change(&request.request_id, async |attempt| {
                attempt
                    .devices()
                    .release_device(attempt.request(request.clone()))
                    .await
            });
            context.one(DeviceView::from(released.await?))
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
            let reclaimed = reach.change(&request.request_id, async |attempt| {
                attempt
                    .devices()
                    .reclaim_device(attempt.request(request.clone()))
                    .await
            });
            context.one(DeviceView::from(reclaimed.await?))
        }
    }
}
