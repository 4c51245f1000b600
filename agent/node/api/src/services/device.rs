//! Devices of hosts: implements `DeviceService`.

use std::collections::BTreeMap;

use domain::{Actor, HostDevice, NodeId, ReclaimDevice, ReleaseDevice, find_device};
use proto::{
    rpc::Answers,
    v1::{
        Device, ListDevicesRequest, ListDevicesResponse, ReclaimDeviceRequest,
        ReleaseDeviceRequest, device_service_server::DeviceService,
    },
};
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::{
    calls::{
        call::{asked, request_key},
        cluster_access::ClusterAccess,
        lists::in_parts,
    },
    convert::attach,
    errors::ApiError,
    parts::from_node,
};

from_node! {
    /// Implements `DeviceService`.
    DeviceApi {
        cluster: ClusterAccess,
    }
}

impl DeviceService for DeviceApi {
    async fn list_devices(
        &self,
        request: Request<ListDevicesRequest>,
    ) -> Result<Answers<ListDevicesResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;

        let mut all = BTreeMap::new();
        for (&node, host) in &state.nodes {
            let present = host.devices.iter().flat_map(|all| all.iter());
            // A released device is listed even while it is missing.
            for device in present.chain(state.released_on(node).map(|released| &released.device)) {
                all.insert(
                    (state.node_name(node), &device.address),
                    (node, device.clone()),
                );
            }
        }

        let all = all.into_values().collect();
        Ok(in_parts(
            all,
            move |(node, device): &(NodeId, HostDevice)| {
                Some(attach::device(&state, &by, *node, device))
            },
            |devices| ListDevicesResponse { devices },
        ))
    }

    async fn release_device(
        &self,
        request: Request<ReleaseDeviceRequest>,
    ) -> Result<Device, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let ReleaseDeviceRequest {
            node,
            address,
            name,
            ..
        } = request;

        let release = ReleaseDevice {
            node: node.clone(),
            address: address.clone(),
            name,
        }
        .into();
        self.cluster.change(&by, key, release, deadline).await?;

        let device = self
            .reported(&by, &node, &address, is_tried, deadline)
            .await?;
        if device.problem.is_empty() {
            return Ok(device);
        }

        // Otherwise the node would take the device as soon as the host leaves it unused for a moment.
        self.cluster
            .report(ReclaimDevice { node, address }.into())
            .await;
        Err(Status::from(ApiError::HostIncompatible {
            problem: format!(
                "device {} cannot be used: {}",
                device.address, device.problem
            ),
            hint: "remove the cause on its host, and release it again",
        }))
    }

    async fn reclaim_device(
        &self,
        request: Request<ReclaimDeviceRequest>,
    ) -> Result<Device, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let ReclaimDeviceRequest { node, address, .. } = request;

        let reclaim = ReclaimDevice {
            node: node.clone(),
            address: address.clone(),
        }
        .into();
        self.cluster.change(&by, key, reclaim, deadline).await?;

        let device = self.reported(&by, &node, &address, |device| !device.is_ready, deadline);
        Ok(device.await?)
    }
}

impl DeviceApi {
    /// Waits until a node's report of a device fits, or the cluster no longer knows the device.
    async fn reported(
        &self,
        by: &Actor,
        node: &str,
        address: &str,
        fits: fn(&HostDevice) -> bool,
        deadline: Instant,
    ) -> Result<Device, ApiError> {
        let found =
            self.cluster
                .wait_for(deadline, |state| match find_device(state, node, address) {
                    Ok((node, device)) => {
                        fits(device).then(|| attach::device(state, by, node, device))
                    }
                    Err(_) => Some(Device {
                        node: node.to_owned(),
                        address: address.to_owned(),
                        problem: "it is missing".to_owned(),
                        ..Device::default()
                    }),
                });
        found.await.ok_or_else(|| ApiError::Pending {
            what: format!("device {address} of {node}"),
            operation: None,
        })
    }
}

/// True once the device's node has tried to take the device from its host.
fn is_tried(device: &HostDevice) -> bool {
    device.is_ready || !device.problem.is_empty()
}
