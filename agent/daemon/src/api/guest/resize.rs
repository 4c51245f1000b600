//! Grows the disk of a VM: in the replicated state, then in QEMU, then in the guest. Each step can be repeated.

use std::sync::Arc;

use client::failure::chain;
use domain::{Actor, Power, ResizeVm, Response as Outcome, Vm, names, version::SECOND};
use guest::channel::{
    message::{Answer, Grow, request::What},
    mux::Broken,
};
use proto::{
    peer::{GrowDiskRequest, GrowDiskResponse},
    v1::{ResizeVmRequest, ResizeVmResponse},
};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status};
use trust::audit;

use super::access::Guests;
use crate::{
    api::{
        call::{request_key, unexpected},
        carry::cut,
        cluster_access::{ClusterAccess, Found},
        observe::Observer,
    },
    errors::ApiError,
    node::from_node,
    vms::{
        Vms,
        command::VmCommand,
        guest::{Contact, Guest, GuestUnreachable, shown},
    },
};

/// Maximum length of a guest's error, in characters.
const MAX_PROBLEM: usize = 400;

from_node! {
    /// Grows disks.
    Resizer {
        cluster: ClusterAccess,
        vms: Arc<Vms>,
        observer: Observer,
        guests: Guests,
    }
}

impl Resizer {
    /// Handles `VmService.ResizeVm`.
    pub(in crate::api) async fn resize(
        &self,
        by: &Actor,
        request: ResizeVmRequest,
        deadline: Instant,
    ) -> Result<ResizeVmResponse, Status> {
        let id = match self.propose_size(by, request, deadline).await? {
            Outcome::Vm(id) => id,
            other => return Err(unexpected(other).into()),
        };

        let state = self.cluster.read(deadline).await?;
        let grown = match state.vms.get(&id).filter(|vm| is_running(vm)) {
            None => GrowDiskResponse::default(),
            Some(vm) if vm.node == self.cluster.here() => {
                self.grow_disk_here(&id.to_string(), deadline).await?
            }
            Some(vm) => {
                let mut client = self.cluster.client(&state, vm.node).await?;
                let mut request = Request::new(GrowDiskRequest { vm: id.to_string() });
                request.set_timeout(deadline.saturating_duration_since(Instant::now()));
                let grown = client.grow_disk(request).await;
                let node = state.node_name(vm.node);
                grown.map_err(|status| cut(status, &node))?.into_inner()
            }
        };

        Ok(ResizeVmResponse {
            vm: Some(self.observer.vm_message(by, id).await?),
            file_system_problem: grown.file_system_problem,
        })
    }

    async fn propose_size(
        &self,
        by: &Actor,
        request: ResizeVmRequest,
        deadline: Instant,
    ) -> Result<Outcome, ApiError> {
        audit::about(|| format!("VM {}", request.vm));
        let state = self.cluster.read(deadline).await?;
        let vm = names::vm(&state, by, &request.vm)?;
        self.cluster
            .require_version(SECOND, deadline, "a VM's disk cannot grow")
            .await?;
        if is_running(vm) && vm.node != self.cluster.here() {
            // Fails before anything changes if the VM's node is offline.
            self.cluster.client(&state, vm.node).await?;
        }

        let key = request_key(&request, |request| &mut request.request_id);
        let change = ResizeVm {
            vm: request.vm,
            disk_bytes: request.disk_bytes,
        }
        .into();
        self.cluster.change(by, key, change, deadline).await
    }

    /// Handles `PeerService.GrowDisk`.
    pub(in crate::api) async fn grow_disk_here(
        &self,
        vm: &str,
        deadline: Instant,
    ) -> Result<GrowDiskResponse, Status> {
        let found = self.guests.own_vm(vm)?;
        let disk_bytes = self.grow_in_qemu(&found, deadline).await?;
        let file_system_problem = match super::access::guest(&self.guests, &found, deadline).await {
            Ok(guest) => match timeout_at(deadline, grow_root(&guest, disk_bytes)).await {
                Ok(Ok(answer)) => answer.error,
                Ok(Err(problem)) => problem.to_string(),
                Err(_) => "the guest has not finished in time, and continues".to_owned(),
            },
            Err(error) => error.to_string(),
        };
        Ok(GrowDiskResponse {
            file_system_problem: shown(&file_system_problem, MAX_PROBLEM),
        })
    }

    /// Grows the disk of a VM's process to the size in the latest state. Returns that size.
    async fn grow_in_qemu(&self, found: &Found, deadline: Instant) -> Result<u64, ApiError> {
        // Get the handle before the state: a reset replaces the handle, and its process must not get an earlier size.
        let handle = self.vms.get(found.vm);
        let handle = handle.ok_or_else(|| not_grown(found, "it has no process"))?;
        let state = self.cluster.read(deadline).await?;
        let vm = state.vms.get(&found.vm);
        let vm = vm.filter(|vm| vm.node == found.node && !vm.is_going_back);
        let vm = vm.ok_or_else(|| not_grown(found, "it was reset, moved or deleted meanwhile"))?;

        let disk_bytes = vm.spec.disk_bytes;
        match handle
            .ask(|done| VmCommand::GrowDisk { disk_bytes, done })
            .await
        {
            Ok(Ok(())) => Ok(disk_bytes),
            Ok(Err(error)) => Err(not_grown(found, &chain(&error))),
            Err(gone) => Err(not_grown(found, &gone.to_string())),
        }
    }
}

fn not_grown(found: &Found, why: &str) -> ApiError {
    ApiError::WorkFailed(format!(
        "the new size of VM {:?} is recorded, but its disk has not grown yet: {why}",
        found.name
    ))
}

/// False if the VM's disk grows at its next boot.
fn is_running(vm: &Vm) -> bool {
    vm.may_run() && !matches!(vm.power, Power::Stopped { .. })
}

/// Asks the guest's agent to grow the root partition and file system.
async fn grow_root(guest: &Guest, disk_bytes: u64) -> Result<Answer, GuestUnreachable> {
    if matches!(guest.contact(), Contact::Qemu(_)) {
        return Err(GuestUnreachable::Unable("growing a file system"));
    }
    let stream = guest.open(What::Grow(Grow { disk_bytes }))?;
    Ok(stream.hear().await?.ok_or(Broken::Closed)?)
}
