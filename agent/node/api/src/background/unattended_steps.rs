//! Records the end of the steps whose calls have broken off, or have died with their agent. Runs on the VM's node.
//!
//! The end of a call is not the end of its step: a program may wait for its client, handle the signal, or continue in a
//! restored guest. Only the guest knows. It is asked once the call is gone, because before that the request may still be
//! on its way. A guest that lies can only misplace its own checkpoints.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::tasks::TaskTracker;
use domain::{NodeId, Phase, StepEnd, StepId, Vm, VmId};
use guest::channel::abilities::Ability;
use guest::channel::message::{AwaitStep, StepEnded, request::What};
use proto::peer::AwaitCallRequest;
use tokio::time::{sleep, timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use vms::{Vms, guest::Contact, steps::StepQueues};

use crate::{
    calls::{cluster_access::ClusterAccess, steps::recorder::Recorder},
    parts::from_node,
};

/// Pause between two looks at the running steps, and between two attempts to reach a node or a guest.
const PAUSE: Duration = Duration::from_millis(500);
/// A guest has killed a program after this time: it waits 2 s between SIGTERM and SIGKILL.
const KILL_TIME: Duration = Duration::from_secs(3);
/// A guest has killed a program without a client after this time: it waits 30 s for another call.
const GIVE_UP_TIME: Duration = Duration::from_secs(30).saturating_add(KILL_TIME);

from_node! {
    /// Follows the steps that have no call.
    UnattendedSteps {
        cluster: ClusterAccess,
        recorder: Recorder,
        queues: Arc<StepQueues>,
        vms: Arc<Vms>,
        tasks: TaskTracker,
        cancel: CancellationToken,
    }
}

/// What a guest says about a step.
enum GuestReport {
    Ended(Option<i32>),
    /// Its agent is older, or it has none.
    CannotTell,
    Unreachable,
}

impl UnattendedSteps {
    /// Follows each running step of this node's VMs, until the node stops.
    pub async fn run(self) {
        self.cancel.run_until_cancelled(self.follow_all()).await;
    }

    async fn follow_all(&self) {
        let mut published = self.cluster.raft.published();
        let mut followers = BTreeMap::<(VmId, StepId), AbortOnDropHandle<()>>::new();
        loop {
            let state = Arc::clone(&published.borrow_and_update().view);
            let mut earlier = std::mem::take(&mut followers);
            for vm in state
                .vms
                .values()
                .filter(|vm| vm.node == self.cluster.here())
            {
                for step in vm.running_steps() {
                    let key = (vm.id, step.id);
                    let follower = earlier.remove(&key).filter(|task| !task.is_finished());
                    followers.insert(
                        key,
                        follower.unwrap_or_else(|| self.spawn_follower(vm.id, step.id)),
                    );
                }
            }
            drop((earlier, state));

            sleep(PAUSE).await;
            if followers.is_empty() && published.changed().await.is_err() {
                return;
            }
        }
    }

    fn spawn_follower(&self, vm: VmId, id: StepId) -> AbortOnDropHandle<()> {
        let this = self.clone();
        AbortOnDropHandle::new(self.tasks.spawn(async move {
            // A client may repeat its request through another node.
            let mut asked = None;
            while let Some(node) = this.caller_of(vm, id).filter(|node| asked != Some(*node)) {
                this.await_call(node, id).await;
                asked = Some(node);
            }

            // The call has probably queued the end itself.
            this.queues.wait(vm).await;
            this.record_end(vm, id, GIVE_UP_TIME).await;
        }))
    }

    /// Records a step that the guest is killing. The VM's next step waits for that, but not for a program that survives.
    pub(crate) fn follow_kill(&self, vm: VmId, id: StepId) {
        let dying = self.queues.dying.hold(vm);
        let this = self.clone();
        self.tasks.spawn(async move {
            let _else_it_is_followed =
                timeout(KILL_TIME + PAUSE, this.record_end(vm, id, KILL_TIME)).await;
            drop(dying);
        });
    }

    /// The VM, while it is on this node and the step is running.
    fn with_step(&self, vm: VmId, id: StepId) -> Option<Arc<Vm>> {
        let vm = self.cluster.state().vms.get(&vm).cloned()?;
        (vm.node == self.cluster.here() && vm.running_step(id).is_some()).then_some(vm)
    }

    fn caller_of(&self, vm: VmId, id: StepId) -> Option<NodeId> {
        Some(self.with_step(vm, id)?.running_step(id)?.node)
    }

    /// Waits until `node` has no call for the step, or is offline.
    async fn await_call(&self, node: NodeId, id: StepId) {
        if node == self.cluster.here() {
            self.queues.calls.wait(id).await;
            return;
        }

        while let Ok(mut client) = self.cluster.stream_client_of(node).await
            && client
                .await_call(AwaitCallRequest {
                    step: id.to_string(),
                })
                .await
                .is_err()
        {
            sleep(PAUSE).await;
        }
    }

    /// Queues a step when it has ended. In a guest that cannot tell, that is after `quiet_time` without a call.
    async fn record_end(&self, id: VmId, step: StepId, quiet_time: Duration) {
        while let Some(vm) = self.with_step(id, step) {
            let report = match vm.phase {
                Phase::Running => self.ask_guest(id, step).await,
                Phase::Stopped | Phase::Failed | Phase::Restarting => GuestReport::Ended(None),
                Phase::Pending | Phase::Paused | Phase::Suspended => GuestReport::Unreachable,
            };
            let exit_code = match report {
                GuestReport::Ended(exit_code) => exit_code,
                GuestReport::CannotTell => {
                    sleep(quiet_time).await;
                    if self.queues.calls.wait(step).await && quiet_time > KILL_TIME {
                        continue;
                    }
                    None
                }
                GuestReport::Unreachable => {
                    sleep(PAUSE).await;
                    continue;
                }
            };

            // The boot is from before the question, so the answer of a guest that a reset has replaced does not count.
            let ended_at = self.cluster.now();
            return self.recorder.push(
                id,
                vm.boot,
                StepEnd::Announced {
                    id: step,
                    exit_code,
                    ended_at,
                },
            );
        }
    }

    /// Does not wake the VM, and does not keep it awake.
    async fn ask_guest(&self, vm: VmId, id: StepId) -> GuestReport {
        let Some(handle) = self.vms.get(vm) else {
            return GuestReport::Unreachable;
        };
        let guest = handle.guest();
        let cannot_tell = match guest.contact() {
            Contact::Speaking(session) => !session.welcome.has(Ability::FollowingSteps),
            Contact::Qemu(_) | Contact::Unsound(_) => true,
            Contact::Silent => guest.is_absent(),
        };
        if cannot_tell {
            return GuestReport::CannotTell;
        }

        let step = id.to_string();
        match guest.open(What::AwaitStep(AwaitStep { step })) {
            Ok(stream) => match stream.hear::<StepEnded>().await {
                Ok(Some(ended)) => GuestReport::Ended(ended.exit_code),
                Ok(None) | Err(_) => GuestReport::Unreachable,
            },
            Err(_) => GuestReport::Unreachable,
        }
    }
}
