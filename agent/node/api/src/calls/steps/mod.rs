//! Turns the calls that change a VM into steps, if the VM has checkpoints.
//!
//! 1. The node that a client calls waits for the checkpoints of earlier steps. It then announces the step in the replicated
//!    state, and only then passes the request on. So no failure can leave a change without a line in the log.
//! 2. Usually the call sees the end of its step ([`ends`]). Before the client learns of it, the call queues the step on the
//!    VM's node, whose [`Recorder`] takes the checkpoint. The client does not wait for that.
//! 3. If the call breaks off or its agent dies, the VM's node asks the guest when the step has ended ([`unattended`]).
//!
//! A cluster without a leader does not hold up commands. Such a step is announced once there is a leader again, or else becomes
//! a gap.

mod command_lines;
pub(crate) mod ends;
mod open;
pub(crate) mod recorder;

use std::{sync::Arc, time::Duration};

use common::tasks::TaskTracker;
use domain::{
    BeginStep, FailOperation, Phase, Problem, Rejection, RunningStep, State, Step, StepEnd, StepId,
    Vm, VmId,
};
use proto::peer::{EndStepRequest, StepEnding};
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use ulid::Ulid;
use vms::steps::StepQueues;

pub use self::{
    command_lines::CommandLines,
    ends::Ending,
    open::{OpenStep, opened, until_end},
};
use self::{
    open::Standing,
    recorder::{COMMIT_TIMEOUT, Recorder},
};
use super::{cluster_access::ClusterAccess, coordinator::OPERATION_TIMEOUT};
use crate::{background::unattended_steps::UnattendedSteps, errors::ApiError, parts::from_node};

/// How long a step waits for a checkpoint before it gives that up. E2B's clients wait 60 s for a command.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(20);
/// The step that stands for the state in which checkpoints were turned on.
const START: &str = "(start)";

from_node! {
    /// Begins and ends steps.
    Steps {
        cluster: ClusterAccess,
        recorder: Recorder,
        unattended: UnattendedSteps,
        queues: Arc<StepQueues>,
        tasks: TaskTracker,
        cancel: CancellationToken,
    }
}

pub fn new_id() -> StepId {
    StepId(Ulid::generate().0)
}

/// The step of the program with this key. All calls that start or continue the program derive the same one.
pub fn id_of_key(key: &[u8]) -> StepId {
    let digest = Sha256::digest(key);
    StepId(u128::from_be_bytes(std::array::from_fn(|index| {
        digest[index]
    })))
}

/// True if a VM's layers differ from those of its last checkpoint, as after an undo, which keeps them.
fn has_unlisted_layers(state: &State, vm: &Vm) -> bool {
    let trail = vm
        .trail
        .as_ref()
        .filter(|trail| trail.steps() == 0 && trail.running.is_empty());
    let last = trail.and_then(|trail| state.snapshots.get(&trail.previous?));
    last.is_some_and(|last| {
        last.spec.attachments.layers.mounts != vm.spec.attachments.layers.mounts
    })
}

impl Steps {
    /// Begins a step, once it cannot get into an earlier checkpoint. Returns `None` for an empty command.
    pub async fn begin(
        &self,
        vm: VmId,
        id: StepId,
        command: impl FnOnce() -> String,
    ) -> Result<Option<OpenStep>, ApiError> {
        let command = command();
        if command.is_empty() {
            return Ok(None);
        }
        if !self.has_checkpoints(vm) {
            let mut step = OpenStep::new(self, vm, self.boot_of(vm), id, command);
            step.standing = Standing::Unwatched;
            return Ok(Some(step));
        }

        let boot = Box::pin(self.wait_until_ready(vm)).await;
        let mut step = OpenStep::new(self, vm, boot, id, command);
        Box::pin(self.announce(&mut step)).await?;
        step.on_drop = Ending::Killed;
        Ok(Some(step))
    }

    /// Like [`Self::begin`], for a call that continues a step.
    pub async fn resume(
        &self,
        vm: VmId,
        id: StepId,
        command: String,
    ) -> Result<Option<OpenStep>, ApiError> {
        // During an upgrade, the first call may have come before the cluster announced steps.
        let trail = self
            .cluster
            .state()
            .vms
            .get(&vm)
            .and_then(|vm| vm.trail.clone());
        if trail.is_none_or(|trail| trail.steps_begun == 0) {
            return self.begin(vm, id, || command).await;
        }
        if command.is_empty() || !self.has_checkpoints(vm) {
            return Ok(None);
        }

        let mut step = OpenStep::new(self, vm, self.boot_of(vm), id, command);
        step.standing = Standing::Continued;
        Ok(Some(step))
    }

    /// True if input can be a part of a step: that has not ended, and no other line has followed its beginning. Input after
    /// such a line needs a checkpoint of its own, or the undo of the next step would lose it.
    pub async fn can_be_joined(&self, vm: VmId, id: StepId) -> bool {
        self.wait_for_turn(vm).await;
        let state = self.cluster.state();
        state
            .vms
            .get(&vm)
            .is_some_and(|vm| vm.running_step(id).is_some_and(|step| !step.is_overlapped))
    }

    /// Queues a step that the guest has marked. Returns false if the VM has no checkpoints.
    pub async fn mark(
        &self,
        vm: VmId,
        command: &str,
        exit_code: Option<i32>,
        marked_by: Vec<StepId>,
    ) -> bool {
        if !self.has_checkpoints(vm) {
            return false;
        }

        let boot = Box::pin(self.wait_until_ready(vm)).await;
        let command = self.stored_command(command).await;
        let step = Step::new(&command, exit_code, self.cluster.now());
        let id = new_id();
        self.recorder.push(
            vm,
            boot,
            StepEnd::Unannounced {
                id,
                step,
                marked_by,
            },
        );
        true
    }

    /// Queues a checkpoint of the present state, so that the next step can be undone.
    pub async fn record_start(&self, vm: VmId, boot: u64) {
        let step = OpenStep::new(self, vm, boot, new_id(), START.to_owned());
        step.end(Ending::Exited(None)).await;
    }

    async fn stored_command(&self, command: &str) -> String {
        CommandLines::of_step(&self.cluster, command, Instant::now() + COMMIT_TIMEOUT).await
    }

    fn has_checkpoints(&self, vm: VmId) -> bool {
        let state = self.cluster.state();
        state
            .vms
            .get(&vm)
            .is_some_and(|vm| vm.spec.checkpoints.is_on())
    }

    fn boot_of(&self, vm: VmId) -> u64 {
        self.cluster.state().vms.get(&vm).map_or(0, |vm| vm.boot)
    }

    /// Adds a step to the VM's running ones. Waits for a reset that is in the way.
    async fn announce(&self, open: &mut OpenStep) -> Result<(), ApiError> {
        let vm = open.vm;
        let state = self.cluster.state();
        if state
            .vms
            .get(&vm)
            .is_some_and(|vm| vm.running_step(open.id).is_some())
        {
            open.standing = Standing::Continued;
        }

        let command = self.stored_command(&open.command).await;
        let gives_up_at = Instant::now() + OPERATION_TIMEOUT;
        loop {
            let step = RunningStep::new(open.id, &command, self.cluster.now(), self.cluster.here());
            let begin = BeginStep { vm, step };
            let deadline = Instant::now() + COMMIT_TIMEOUT;
            let rejection = match self
                .cluster
                .propose(None, begin.clone().into(), deadline)
                .await
            {
                Ok(Ok(_)) => break,
                Ok(Err(rejection)) => rejection,
                Err(error) => {
                    tracing::info!(%vm, %error, "a step begins unannounced");
                    let late = self.clone().announce_late(begin, open.boot);
                    open.late_announcement = Some(AbortOnDropHandle::new(self.tasks.spawn(late)));
                    return Ok(());
                }
            };

            let is_reset = matches!(
                rejection,
                Rejection::WrongState {
                    problem: Problem::BeingReset { .. },
                    ..
                }
            );
            let ended = self
                .cluster
                .wait_for(gives_up_at, |state| (!state.is_switching(vm)).then_some(()));
            if !is_reset || ended.await.is_none() || Instant::now() >= gives_up_at {
                return Err(rejection.into());
            }
        }

        open.boot = open.boot.max(self.boot_of(vm));
        if open.standing == Standing::Unannounced {
            open.standing = Standing::Announced;
        }
        Ok(())
    }

    /// Announces a step as soon as there is a leader. Otherwise later checkpoints would not know that they have a part of it.
    async fn announce_late(self, begin: BeginStep, boot: u64) {
        while self.boot_of(begin.vm) == boot && !self.cancel.is_cancelled() {
            let deadline = Instant::now() + COMMIT_TIMEOUT;
            if self
                .cluster
                .propose(None, begin.clone().into(), deadline)
                .await
                .is_ok()
            {
                return;
            }
            sleep(COMMIT_TIMEOUT / 100).await;
        }
    }

    /// Tells the checkpoints that were taken during a step that they have a part of it.
    async fn announce_unwatched(&self, vm: VmId, boot: u64, step: RunningStep) {
        if self.boot_of(vm) != boot {
            return;
        }
        let deadline = Instant::now() + COMMIT_TIMEOUT;
        let begin = BeginStep { vm, step }.into();
        if let Err(error) = self.cluster.propose(None, begin, deadline).await {
            tracing::info!(%vm, %error, "a step ends unannounced");
        }
    }

    /// Waits until the VM's newest checkpoint has its present state. Returns the VM's boot.
    async fn wait_until_ready(&self, vm: VmId) -> u64 {
        let boot = self.wait_for_turn(vm).await;
        if !self.lacks_start(vm).await {
            return boot;
        }

        self.record_start(vm, boot).await;
        self.wait_for_turn(vm).await
    }

    /// True for a running VM that has changed since its last line.
    async fn lacks_start(&self, vm: VmId) -> bool {
        let lacks = || {
            let state = self.cluster.state();
            state.vms.get(&vm).is_some_and(|vm| {
                vm.phase == Phase::Running
                    && (vm.has_unlisted_changes() || has_unlisted_layers(&state, vm))
            })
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
        self.boot_of(id)
    }

    /// Queues the end of a step on the VM's node, or else on this one.
    async fn queue(&self, vm: VmId, end: EndStepRequest) {
        let node = self.cluster.state().vms.get(&vm).map(|vm| vm.node);
        if let Some(node) = node.filter(|node| *node != self.cluster.here())
            && let Ok(mut client) = self.cluster.stream_client_of(node).await
            && let Ok(Ok(_)) = timeout(COMMIT_TIMEOUT, client.end_step(end.clone())).await
        {
            return;
        }
        self.queue_here(vm, &end);
    }

    /// Handles `PeerService.EndStep`.
    pub fn queue_here(&self, vm: VmId, request: &EndStepRequest) {
        let id = request.id.parse().unwrap_or_else(|_| new_id());
        let exit_code = request.exit_code;
        let ended_at = request.ended_at_ms;

        let end = match request.ending() {
            StepEnding::Unspecified => StepEnd::Unannounced {
                id,
                step: Step::new(&request.command, exit_code, ended_at),
                marked_by: Vec::new(),
            },
            StepEnding::Announced => StepEnd::Announced {
                id,
                exit_code,
                ended_at,
            },
            StepEnding::Withdrawn => StepEnd::Withdrawn { id },
            StepEnding::Killed => return self.unattended.follow_kill(vm, id),
        };
        self.recorder.push(vm, request.boot, end);
    }

    /// Counts as a call of the step `id` until the result is dropped.
    pub fn attend(&self, id: StepId) -> tokio_util::sync::DropGuard {
        self.queues.calls.hold(id)
    }

    /// Handles `PeerService.AwaitCall`.
    pub async fn await_call(&self, id: StepId) {
        self.queues.calls.wait(id).await;
    }
}
