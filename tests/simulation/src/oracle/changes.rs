//! A change of a VM happens once if it is acknowledged, and not at all if it is refused. This can be told only while nobody
//! else changes the VM.

use domain::{Power, State, Vm, VmId};
use proto::v1::PowerAction;

use super::{Call, Outcome, Verdict};
use crate::{coverage::Mark, requests::Request};

/// The VM that a request changes.
pub fn subject(request: &Request) -> Option<VmId> {
    let vm = match request {
        Request::Power(request) => &request.vm,
        Request::Suspend(request) => &request.vm,
        Request::Reset(request) => &request.vm,
        Request::Undo(request) => &request.vm,
        Request::Move(request) => &request.vm,
        Request::Resize(request) => &request.vm,
        Request::Protect(request) => &request.vm,
        Request::Delete(request) => &request.vm,
        _ => return None,
    };
    vm.parse().ok()
}

/// The VM before and after a call. `None` if another client or the cluster itself may have changed it.
pub fn undisturbed(call: &Call) -> Option<(&Vm, &Vm)> {
    let id = call.vm.filter(|_| !call.is_contended)?;
    let first = call.states.first()?;
    let last = call.states.last()?;
    if first.has_operation(id) || first.removed != last.removed {
        return None;
    }

    for state in &call.states {
        let vm = state.vms.get(&id)?;
        let is_drained = state.nodes.get(&vm.node)?.drain.is_some() || vm.rests_from.is_some();
        let has_failed_over = vm.restored != first.vms.get(&id)?.restored;
        // The resume of another member can take a whole group along.
        let has_followed = vm.group.is_some() && vm.node != first.vms.get(&id)?.node;
        if is_drained || has_failed_over || has_followed || vm.tentative.is_some() {
            return None;
        }
    }
    Some((first.vms.get(&id)?, last.vms.get(&id)?))
}

pub fn check(call: &Call, request: &Request, outcome: Outcome<'_>) -> Verdict {
    let Some(((before, after), state)) = undisturbed(call).zip(call.states.last()) else {
        return Ok(());
    };
    Mark::Change.count();

    let desired = |vm: &Vm| (vm.power, vm.boot, vm.node, vm.source, vm.spec.size());
    let problem = match outcome {
        Outcome::Refused if desired(before) != desired(after) => {
            "a refused request has changed its VM"
        }
        Outcome::Acknowledged(_) if !has_effect(request, state, before, after) => {
            "an acknowledged request lacks its effect"
        }
        Outcome::Acknowledged(_) if after.boot > before.boot + 1 => {
            "a request has started its VM twice"
        }
        _ => return Ok(()),
    };
    Err(format!(
        "{problem} ({:?}, then {:?})",
        desired(before),
        desired(after)
    ))
}

fn has_effect(request: &Request, state: &State, before: &Vm, after: &Vm) -> bool {
    match request {
        Request::Power(power) => match power.action() {
            PowerAction::Stop | PowerAction::ForceStop => {
                matches!(after.power, Power::Stopped { .. })
            }
            PowerAction::Pause => after.power == Power::Paused,
            PowerAction::Restart => after.power == Power::Running && after.boot > before.boot,
            _ => after.power == Power::Running,
        },
        Request::Suspend(_) => after.power == Power::Suspended,
        Request::Reset(reset) => after
            .source
            .snapshot()
            .is_some_and(|id| reset.snapshot == format!("@{id}")),
        Request::Move(to) if to.node.is_empty() => after.node != before.node,
        Request::Move(to) => state.node_name(after.node) == to.node,
        Request::Resize(size) => {
            size.disk_bytes == after.spec.disk_bytes || size.memory_bytes == after.spec.memory_bytes
        }
        _ => true,
    }
}
