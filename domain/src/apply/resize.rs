//! Grows the disks of VMs.

use super::{
    fields::{SECTOR, invalid},
    preconditions::{self, check_running_or_stopped},
};
use crate::{
    model::State,
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Response},
};

/// Largest size to which a disk can grow, in bytes. A size that QEMU refuses would prevent all later boots.
const MAX_DISK: u64 = 64 << 40;

pub(super) fn resize(state: &mut State, by: &Actor, vm: &str, disk_bytes: u64) -> Outcome {
    let vm = names::vm(state, by, vm)?;
    vm.check_ruled_by(by)?;
    // An open operation has copied the VM's specification, or will replace it.
    preconditions::check_free(state, vm)?;
    preconditions::check_not_captured(state, vm, by)?;
    if vm.spec.disk_bytes == 0 {
        return Err(preconditions::wrong_state(vm, Problem::NoDisk));
    }
    check_running_or_stopped(vm)?;

    let Some(added_bytes) = disk_bytes.checked_sub(vm.spec.disk_bytes) else {
        let problem = Problem::DiskShrinks {
            bytes: vm.spec.disk_bytes,
        };
        return Err(invalid("disk", problem));
    };
    if disk_bytes > MAX_DISK || !disk_bytes.is_multiple_of(SECTOR) {
        let problem = Problem::BadDiskSize {
            sector: SECTOR,
            max: MAX_DISK,
        };
        return Err(invalid("disk", problem));
    }
    let usage = Usage {
        disk_bytes: added_bytes,
        ..Usage::default()
    };
    state.check_quota(&vm.ownership.owner, usage)?;

    let id = vm.id;
    if added_bytes > 0 {
        state.vms.change(&id, |vm| {
            vm.spec.disk_bytes = disk_bytes;
            vm.generation += 1;
        });
    }
    Ok(Response::Vm(id))
}
