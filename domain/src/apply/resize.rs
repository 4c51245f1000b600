//! Changes the processors, memory, disk and rate limits of existing VMs.

use std::sync::Arc;

use super::{
    preconditions::{self, check_running_or_stopped, wrong_state},
    rates, size,
};
use crate::{
    command::{ReportSize, ResizeVm},
    estimates::memory_of_boot,
    features::KEPT_SIZES,
    model::{Phase, Power, RateSettings, Size, State, Vm, VmSpec},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection, Response},
    vms::Vms,
};

impl ResizeVm {
    /// True if the guest has no part in the command.
    pub fn is_only_rates(&self) -> bool {
        self.rates != RateSettings::default() && self.disk_bytes == 0 && !self.states_size()
    }

    fn states_size(&self) -> bool {
        self.size.is_stated() || self.maxima.is_stated()
    }
}

pub(super) fn resize(state: &mut State, by: &Actor, command: &ResizeVm) -> Outcome {
    let vm = Arc::clone(names::vm(state, by, &command.vm)?);
    vm.check_ruled_by(by)?;
    let owner = &vm.ownership.owner;

    let mut spec = vm.spec.clone();
    spec.rates = rates::changed(state, owner, spec.rates, command.rates)?;
    if !command.is_only_rates() {
        // An open operation has copied the VM's specification, or will replace it.
        preconditions::check_free(state, &vm)?;
        preconditions::check_not_captured(state, &vm, by)?;

        // A command that states nothing asks for a disk of 0 bytes, and is refused for that.
        if command.disk_bytes != 0 || !command.states_size() {
            grow_disk(&vm, &mut spec, command.disk_bytes)?;
        }
        if command.states_size() {
            change_size(state, &vm, &mut spec, command)?;
        }
    }
    if spec == vm.spec {
        return Ok(Response::Vm(vm.id));
    }

    // A running guest may refuse to shrink, so nothing is freed until its node reports.
    let kept = if state.has_feature(KEPT_SIZES) && vm.may_run() {
        vm.counted_size()
    } else {
        vm.kept_size
    };
    let mut vms = state.vms.clone();
    vms.change(&vm.id, |vm| {
        adopt(vm, spec);
        vm.may_keep(kept);
    });
    state.check_quota(owner, Usage::of_vm(&vms[&vm.id]).minus(Usage::of_vm(&vm)))?;
    check_room(state, &vms, &vm)?;

    state.vms = vms;
    Ok(Response::Vm(vm.id))
}

/// Never refused: the node reports again if the VM has changed meanwhile.
pub(super) fn report(state: &mut State, report: &ReportSize) -> Outcome {
    let Some(vm) = state
        .vms
        .get(&report.vm)
        .filter(|vm| vm.generation == report.generation)
    else {
        return Ok(Response::Done);
    };

    let kept = match report.kept_bytes {
        0 => Size::default(),
        bytes => Size {
            memory_bytes: bytes.min(vm.spec.max_memory_bytes()),
            ..vm.kept_size
        },
    };
    state.vms.change(&report.vm, |vm| vm.may_keep(kept));
    Ok(Response::Done)
}

fn grow_disk(vm: &Vm, spec: &mut VmSpec, disk_bytes: u64) -> Result<(), Rejection> {
    if spec.disk_bytes == 0 {
        return Err(wrong_state(vm, Problem::NoDisk));
    }
    check_running_or_stopped(vm)?;
    size::grow_disk(spec, disk_bytes)
}

fn change_size(
    state: &State,
    vm: &Vm,
    spec: &mut VmSpec,
    command: &ResizeVm,
) -> Result<(), Rejection> {
    let requested = command.size.or(spec.size());
    let maxima = if command.maxima.is_stated() {
        Some(command.maxima.or(spec.maxima.unwrap_or(requested)))
    } else {
        spec.maxima
    };

    if matches!(vm.phase, Phase::Stopped | Phase::Failed) {
        size::check(requested, maxima)?;
        spec.set_size(requested);
        spec.maxima = maxima;
        return size::check_resizable(state, spec);
    }

    if maxima != spec.maxima {
        return Err(wrong_state(vm, Problem::MaximaNeedStop));
    }
    size::change_live(spec, requested)?;

    // Only a running guest can say whether it can do with less memory.
    if vm.power == Power::Suspended && requested.memory_bytes >= vm.spec.memory_bytes {
        return Ok(());
    }
    check_running_or_stopped(vm)
}

fn adopt(vm: &mut Vm, spec: VmSpec) {
    if spec.memory_bytes != vm.spec.memory_bytes {
        let whole_bytes = memory_of_boot(spec.memory_bytes);
        let shares_memory = vm.own_bytes < vm.spec.memory_bytes;
        vm.own_bytes = if shares_memory {
            vm.own_bytes.min(whole_bytes)
        } else {
            whole_bytes
        };
    }

    vm.spec = spec;
    vm.generation += 1;
}

/// Refuses more memory for `vm` if its node would promise more than it has. `resized` has the VM with its new size.
fn check_room(state: &State, resized: &Vms, vm: &Vm) -> Result<(), Rejection> {
    let Some(capacity) = state
        .nodes
        .get(&vm.node)
        .and_then(|node| node.capacity.as_ref())
    else {
        return Ok(());
    };

    let before = state.vms.load_of(vm.node).promised_bytes();
    let after = resized.load_of(vm.node).promised_bytes();
    let grows = resized[&vm.id].spec.memory_bytes > vm.spec.memory_bytes;
    if !grows || after <= before.max(capacity.memory_bytes) {
        return Ok(());
    }

    let reason = Problem::NoRoomToGrow {
        node: state.node_name(vm.node),
        needed: after - before,
        left: capacity.memory_bytes.saturating_sub(before),
    };
    Err(Rejection::NoCapacity {
        short: 1,
        wanted: 1,
        reasons: vec![reason],
    })
}
