//! Connects the QEMU processes of group members to their group's network.

use std::{sync::Arc, time::Duration};

use raft::state::{InGroup, State, VmId};
use tokio::time::sleep;

use super::{VmHandle, command::Command};
use crate::{
    helpers::switch::Member,
    vms::{fork::errors::OperationError, hypervisor::Hypervisor},
};

/// Pause after a failed attempt.
const PAUSE: Duration = Duration::from_secs(1);

/// Connects a VM's process in the background: to its group's network or, if the VM has left its group, to a network
/// without other members, which cuts it off.
pub fn plug_soon(hypervisor: &Arc<Hypervisor>, state: &State, vm: VmId) {
    let group = state.vms.get(&vm).map(|vm| vm.group.clone());
    let (Some(group), Some(handle)) = (group, hypervisor.vms.get(vm)) else {
        return;
    };
    if !hypervisor.switch.begin(vm) {
        return;
    }
    let context = Arc::clone(hypervisor);
    let plugging = async move {
        if let Err(problem) = plug_begun(&context, vm, &handle, group.as_ref()).await {
            let problem = problem.reason();
            tracing::warn!(%vm, problem, "cannot connect a VM to its group's network; trying again");
            tokio::select! {
                () = context.cancel.cancelled() => {}
                () = sleep(PAUSE) => {}
            }
            context.wake.notify_one();
        }
    };
    hypervisor
        .tasks
        .spawn_on(plugging, hypervisor.vms.threads());
}

/// Connects a VM's process to the group's network, and waits until that is done.
pub async fn plug(
    hypervisor: &Hypervisor,
    vm: VmId,
    handle: &VmHandle,
    group: &InGroup,
) -> Result<(), OperationError> {
    // No other task connects a VM that does not run yet, so the result can be ignored.
    hypervisor.switch.begin(vm);
    plug_begun(hypervisor, vm, handle, Some(group)).await
}

async fn plug_begun(
    hypervisor: &Hypervisor,
    vm: VmId,
    handle: &VmHandle,
    group: Option<&InGroup>,
) -> Result<(), OperationError> {
    let member = match group {
        Some(group) => Member {
            group: group.id,
            number: number(group),
        },
        None => Member {
            group: vm,
            number: 0,
        },
    };
    let plugged = async {
        let asked = handle.ask(|done| Command::GroupEnd { done }).await;
        let (end, pid) = asked??;
        hypervisor.switch.plug(&member, &end).await?;
        Ok::<_, OperationError>(pid)
    };
    let (pid, outcome) = match plugged.await {
        Ok(pid) => (pid, Ok(())),
        Err(problem) => (0, Err(Arc::new(problem))),
    };
    let result = outcome.clone().map_err(|problem| problem as _);
    hypervisor.switch.end(vm, pid, result);
    outcome.map_err(OperationError::Shared)
}

/// A member's number in its group. Groups are small enough for a `u8`.
pub fn number(group: &InGroup) -> u8 {
    u8::try_from(group.number).unwrap_or(u8::MAX)
}

/// Returns a member's address on its group's network.
pub fn address(group: &InGroup) -> String {
    guest::group::address(number(group)).to_string()
}
