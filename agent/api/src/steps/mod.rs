//! Turns the calls that change a VM into steps, if the VM has checkpoints.
//!
//! The node that a client calls sees where a step begins and ends. Before it begins, it waits for the checkpoints of
//! earlier steps. Before the client learns of its end, it queues the step on the VM's node, whose [`Recorder`] does the rest.

pub(super) mod ends;
pub(super) mod recorder;

use std::time::Duration;

use common::tasks::TaskTracker;
use domain::{FailOperation, Phase, Step, VmId};
use futures::{StreamExt as _, stream};
use proto::{peer::EndStepRequest, rpc::Answers};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};
use tonic::Status;

use self::{
    ends::End,
    recorder::{COMMIT_TIMEOUT, Recorder},
};
use crate::{cluster_access::ClusterAccess, parts::from_node};

/// How long a step waits for a checkpoint before it gives that up. E2B's clients wait 60 s for a command.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time in which the state shows the end of a guest.
const END_REPORTED: Duration = Duration::from_secs(2);
/// The step that stands for the state in which checkpoints were turned on.
const START: &str = "(start)";

from_node! {
    /// Begins steps.
    Steps {
        cluster: ClusterAccess,
        recorder: Recorder,
        tasks: TaskTracker,
    }
}

impl Steps {
    /// Waits until the step cannot get into an earlier checkpoint. Returns `None` for a VM without checkpoints,
    /// and for an empty command.
    pub async fn begin(&self, vm: VmId, command: impl FnOnce() -> String) -> Option<OpenStep> {
        if !self.cluster.state().vms.get(&vm)?.spec.checkpoints.is_on() {
            return None;
        }

        let command = Some(command()).filter(|command| !command.is_empty())?;

        let mut boot = Box::pin(self.wait_for_turn(vm)).await;
        if Box::pin(self.lacks_start(vm)).await {
            self.record_start(vm, boot).await;
            boot = Box::pin(self.wait_for_turn(vm)).await;
        }
        Some(self.open(vm, boot, command))
    }

    /// Queues a checkpoint of the present state, so that the next step can be undone.
    pub async fn record_start(&self, vm: VmId, boot: u64) {
        self.open(vm, boot, START.to_owned()).end(None).await;
    }

    fn open(&self, vm: VmId, boot: u64, command: String) -> OpenStep {
        OpenStep {
            steps: self.clone(),
            vm,
            boot,
            command,
        }
    }

    /// True for a VM that has booted, and has had no step yet.
    async fn lacks_start(&self, vm: VmId) -> bool {
        let lacks = || {
            let state = self.cluster.state();
            state
                .vms
                .get(&vm)
                .is_some_and(|vm| vm.trail.is_none() && vm.phase == Phase::Running)
        };
        lacks()
            && self
                .cluster
                .read(Instant::now() + COMMIT_TIMEOUT)
                .await
                .is_ok()
            && lacks()
    }

    /// Returns the VM's boot.
    async fn wait_for_turn(&self, id: VmId) -> u64 {
        // One checkpoint can be under way, and one more queued.
        for _ in 0..2 {
            if let Ok(boot) = timeout(CHECKPOINT_TIMEOUT, self.cluster.await_checkpoints(id)).await
            {
                return boot;
            }

            let state = self.cluster.state();
            let Some(operation) = state.vms.get(&id).and_then(|vm| state.open_checkpoint(vm))
            else {
                break;
            };
            let failure = FailOperation {
                operation,
                reason: "its capture has held up the next step for too long".to_owned(),
                cancelled: false,
                cause: None,
            };
            self.recorder.report_soon(failure.into()).await;
        }
        self.cluster.state().vms.get(&id).map_or(0, |vm| vm.boot)
    }

    /// Queues a step on the VM's node, or else on this one.
    async fn queue(self, vm: VmId, boot: u64, step: Step) {
        let node = self.cluster.state().vms.get(&vm).map(|vm| vm.node);
        let request = EndStepRequest {
            vm: vm.to_string(),
            boot,
            command: step.command.clone(),
            exit_code: step.exit_code,
            ended_at_ms: step.ended_at,
        };

        if let Some(node) = node.filter(|node| *node != self.cluster.here())
            && let Ok(mut client) = self.cluster.stream_client_of(node).await
            && let Ok(Ok(_)) = timeout(COMMIT_TIMEOUT, client.end_step(request)).await
        {
            return;
        }
        self.recorder.push(vm, boot, step);
    }
}

/// A step that may begin. If it is dropped, it has not happened.
pub struct OpenStep {
    steps: Steps,
    vm: VmId,
    boot: u64,
    command: String,
}

impl OpenStep {
    /// Queues the step's checkpoint, without waiting for it.
    pub async fn end(self, exit_code: Option<i32>) {
        let _agent_may_be_ending = self.spawn_end(exit_code).await;
    }

    /// Ends the step if the guest has ended during it, so that no call can continue it.
    async fn end_if_fatal(self) {
        let has_ended = self
            .steps
            .cluster
            .wait_for(Instant::now() + END_REPORTED, |state| {
                (!matches!(
                    state.vms.get(&self.vm)?.phase,
                    Phase::Running | Phase::Paused
                ))
                .then_some(())
            });
        if has_ended.await.is_some() {
            self.end(None).await;
        }
    }

    fn spawn_end(self, exit_code: Option<i32>) -> JoinHandle<()> {
        let step = Step::new(&self.command, exit_code, self.steps.cluster.now());
        let queuing = self.steps.clone().queue(self.vm, self.boot, step);
        self.steps.tasks.spawn(queuing)
    }
}

/// What becomes of a step whose call breaks off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnDisconnect {
    End,
    /// The client can continue the step with another call.
    MayContinue,
}

/// The step of a streaming call.
struct StreamedStep {
    step: Option<OpenStep>,
    on_disconnect: OnDisconnect,
}

impl Drop for StreamedStep {
    fn drop(&mut self) {
        let Some(step) = self.step.take() else { return };
        match self.on_disconnect {
            OnDisconnect::End => step.spawn_end(None),
            OnDisconnect::MayContinue => step.steps.tasks.clone().spawn(step.end_if_fatal()),
        };
    }
}

/// Ends `step` before it passes on the answer in which `find_end` finds the end.
pub fn until_end<A: Send + 'static>(
    step: Option<OpenStep>,
    on_disconnect: OnDisconnect,
    answers: Answers<A>,
    find_end: impl FnMut(&Result<A, Status>) -> Option<End> + Send + 'static,
) -> Answers<A> {
    if step.is_none() {
        return answers;
    }

    let call = (
        answers,
        StreamedStep {
            step,
            on_disconnect,
        },
        find_end,
    );
    let watched = stream::unfold(
        call,
        |(mut answers, mut streamed, mut find_end)| async move {
            let answer = answers.next().await?;
            if streamed.step.is_some()
                && let Some(End { exit_code }) = find_end(&answer)
            {
                streamed.step.take()?.end(exit_code).await;
            }
            Some((answer, (answers, streamed, find_end)))
        },
    );
    watched.fuse().boxed()
}
