//! Connects the QEMU processes of group members to their group's network.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use common::tasks::TaskTracker;
use domain::{InGroup, State, VmId};
use helpers::switch::{Attachment, Member, Switch};
use tokio::{sync::Notify, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{VmHandle, Vms, command::VmCommand, errors::OperationError, guest::identity::number};

/// Pause after a failed attempt.
const PAUSE: Duration = Duration::from_secs(1);

/// The networks of this node's groups.
#[derive(Debug)]
pub struct Networks {
    /// Forwards the frames between the members.
    pub switch: Switch,
    pub vms: Arc<Vms>,
    /// Wakes the reconciler.
    pub wake: Arc<Notify>,
    /// Cancelled when the agent ends.
    pub cancel: CancellationToken,
    pub tasks: TaskTracker,
}

impl Networks {
    /// The VMs that are being connected, or are connected with their current process and rate.
    pub fn plugged(&self, state: &State) -> BTreeSet<VmId> {
        self.switch.observe(|vm| Attachment {
            pid: self.vms.pid_of(vm),
            rate: rate_of(state, vm),
        })
    }

    /// Connects a VM's process in the background: to its group's network or, if the VM has left its group, to a network
    /// without other members, which cuts it off.
    pub fn plug_soon(self: &Arc<Self>, state: &State, vm: VmId) {
        let group = state.vms.get(&vm).map(|vm| vm.group.clone());
        let (Some(group), Some(handle)) = (group, self.vms.get(vm)) else {
            return;
        };
        if !self.switch.begin(vm) {
            return;
        }

        let rate = rate_of(state, vm);
        let this = Arc::clone(self);
        let plugging = async move {
            if let Err(problem) = this.connect(vm, &handle, group.as_ref(), rate).await {
                let problem = problem.reason();
                tracing::warn!(%vm, problem, "cannot connect a VM to its group's network; trying again");
                this.cancel.run_until_cancelled(sleep(PAUSE)).await;
                this.wake.notify_one();
            }
        };
        self.tasks.spawn_on(plugging, self.vms.threads());
    }

    /// Connects a VM's process to the group's network, and waits until that is done.
    pub async fn plug(
        &self,
        state: &State,
        vm: VmId,
        handle: &VmHandle,
        group: &InGroup,
    ) -> Result<(), OperationError> {
        // No other task connects a VM that does not run yet, so the result can be ignored.
        self.switch.begin(vm);
        self.connect(vm, handle, Some(group), rate_of(state, vm))
            .await
    }

    async fn connect(
        &self,
        vm: VmId,
        handle: &VmHandle,
        group: Option<&InGroup>,
        rate: u64,
    ) -> Result<(), OperationError> {
        let member = Member {
            group: group.map_or(vm, |group| group.id),
            number: group.map_or(0, number),
            bandwidth: handle.guest().limits().network.clone(),
            rate,
        };
        let plugged = async {
            let (end, pid) = handle.ask(|done| VmCommand::GroupEnd { done }).await??;
            self.switch.plug(&member, &end).await?;
            Ok::<_, OperationError>(pid)
        };
        let (pid, outcome) = match plugged.await {
            Ok(pid) => (pid, Ok(())),
            Err(problem) => (0, Err(Arc::new(problem))),
        };
        self.switch.end(
            vm,
            Attachment { pid, rate },
            outcome.clone().map_err(|problem| problem as _),
        );
        outcome.map_err(OperationError::Shared)
    }
}

fn rate_of(state: &State, vm: VmId) -> u64 {
    let vm = state.vms.get(&vm);
    vm.map_or(0, |vm| state.rates_of(vm).network_bytes)
}
