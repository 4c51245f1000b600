//! The processors and the memory that a client asks for.

use domain::{Power, Size, Vm, VmId, VmSpec};
use proto::v1::{ResizeVmRequest, vm_service_client::VmServiceClient};
use tonic::Status;

use super::team::Team;
use crate::caller::change;

/// Returns a size that states only what differs from `spec`.
pub fn difference(spec: &VmSpec, cpus: Option<u32>, memory_mib: Option<u32>) -> Size {
    let memory_bytes = memory_mib.map(|mib| u64::from(mib) << 20);
    Size {
        cpus: cpus.filter(|cpus| *cpus != spec.cpus).unwrap_or(0),
        memory_bytes: memory_bytes
            .filter(|bytes| *bytes != spec.memory_bytes)
            .unwrap_or(0),
    }
}

/// True if a VM must be resumed before it can get this size.
pub fn needs_resume(vm: &Vm, size: Size) -> bool {
    let shrinks = size.or(vm.spec.size()).memory_bytes < vm.spec.memory_bytes;
    vm.power == Power::Paused || (vm.power == Power::Suspended && shrinks)
}

/// Resizes a VM if `size` states anything. Waits until a running guest has the size.
pub async fn apply(team: &Team, vm: VmId, size: Size) -> Result<(), Status> {
    if !size.is_stated() {
        return Ok(());
    }

    let request = ResizeVmRequest {
        vm: vm.to_string(),
        cpus: size.cpus,
        memory_bytes: size.memory_bytes,
        ..Default::default()
    };
    change!(team.caller, VmServiceClient::resize_vm, request)
        .await
        .map(drop)
}
