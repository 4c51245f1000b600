//! Gives a running VM of this node the size that the replicated state has. Each step can be repeated.

use std::sync::Arc;

use client::failure::chain;
use proto::peer::GrowDiskResponse;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use vms::{
    VmHandle, Vms,
    attach::{disk, size},
    command::VmCommand,
};

use super::access::{self, Guests};
use crate::{
    calls::cluster_access::{ClusterAccess, Found},
    errors::ApiError,
    parts::from_node,
};

from_node! {
    /// Resizes the VMs of this node.
    Resizer {
        cluster: ClusterAccess,
        vms: Arc<Vms>,
        guests: Guests,
    }
}

impl Resizer {
    /// Handles `PeerService.GrowDisk`.
    pub(crate) async fn grow_disk_here(
        &self,
        vm: &str,
        deadline: Instant,
    ) -> Result<GrowDiskResponse, Status> {
        let found = self.guests.own_vm(vm)?;
        let _awake = self.guests.activity.of(found.vm);

        // Get the handle before the state: a reset replaces the handle, and its process must not get an earlier size.
        let handle = self.vms.get(found.vm);
        let handle = handle.ok_or_else(|| unfinished(&found, "it has no process"))?;
        let state = self.cluster.read(deadline).await?;
        let vm = state.vms.get(&found.vm);
        let vm = vm.filter(|vm| vm.node == found.node && !vm.is_going_back);
        let vm =
            vm.ok_or_else(|| unfinished(&found, "it was reset, moved or deleted meanwhile"))?;

        let file_system_problem = self
            .grow_disk(&found, &handle, vm.spec.disk_bytes, deadline)
            .await?;
        let size_problem = self.resize_guest(&found, &handle, deadline).await?;
        Ok(GrowDiskResponse {
            file_system_problem: file_system_problem.unwrap_or_default(),
            size_problem: size_problem.unwrap_or_default(),
        })
    }

    /// Returns why the file system has not grown with the disk.
    async fn grow_disk(
        &self,
        found: &Found,
        handle: &VmHandle,
        disk_bytes: u64,
        deadline: Instant,
    ) -> Result<Option<String>, ApiError> {
        if disk_bytes == 0 {
            return Ok(None);
        }
        match handle
            .ask(|done| VmCommand::GrowDisk { disk_bytes, done })
            .await
        {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(unfinished(found, &chain(&error))),
            Err(gone) => return Err(unfinished(found, &gone.to_string())),
        }

        Ok(match access::guest(&self.guests, found, deadline).await {
            Ok(guest) => disk::grow_root(&guest, disk_bytes, deadline).await.err(),
            Err(error) => Some(error.to_string()),
        })
    }

    /// Returns why the guest keeps its size. Fails instead if it may have more memory now, which must stay recorded.
    async fn resize_guest(
        &self,
        found: &Found,
        handle: &VmHandle,
        deadline: Instant,
    ) -> Result<Option<String>, ApiError> {
        match timeout_at(deadline, size::apply(&self.cluster, found.vm, handle)).await {
            Ok(Err(error)) if error.has_grown => Err(unfinished(found, &error.to_string())),
            Ok(result) => Ok(result.err().map(|error| error.to_string())),
            Err(_) => Err(unfinished(
                found,
                "the guest has not finished in time, and continues",
            )),
        }
    }
}

fn unfinished(found: &Found, why: &str) -> ApiError {
    ApiError::WorkFailed(format!(
        "the new size of VM {:?} is recorded, but not in effect yet: {why}",
        found.name
    ))
}
