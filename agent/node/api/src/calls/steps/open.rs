//! A step, as the call that attends to it sees it.

use domain::{Millis, Phase, RunningStep, StepId, VmId};
use futures::{StreamExt as _, stream};
use proto::{
    peer::{EndStepRequest, StepEnding},
    rpc::Answers,
};
use tokio::task::JoinHandle;
use tokio_util::{sync::DropGuard, task::AbortOnDropHandle};
use tonic::Status;

use super::{
    Steps,
    ends::{EndFinder, Ending},
};

/// What the replicated state knows of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// The VM had no checkpoints at its beginning. It gets a line only if they are turned on before it ends.
    Unwatched,
    Unannounced,
    Announced,
    /// An earlier call has announced it, and may have reached the guest.
    Continued,
}

/// A step that may begin.
pub struct OpenStep {
    steps: Steps,
    pub(super) vm: VmId,
    pub(super) boot: u64,
    pub id: StepId,
    pub(super) command: String,
    began_at: Millis,
    pub(super) standing: Standing,
    pub(super) on_drop: Ending,
    /// Repeats an announcement that has found no leader.
    pub(super) late_announcement: Option<AbortOnDropHandle<()>>,
    /// Until this is dropped, the VM's node leaves the step to this call. `None` after the end.
    call: Option<DropGuard>,
}

impl OpenStep {
    pub(super) fn new(steps: &Steps, vm: VmId, boot: u64, id: StepId, command: String) -> Self {
        Self {
            steps: steps.clone(),
            vm,
            boot,
            id,
            command,
            began_at: steps.cluster.now(),
            standing: Standing::Unannounced,
            on_drop: Ending::Withdrawn,
            late_announcement: None,
            call: Some(steps.attend(id)),
        }
    }

    /// Queues the step's end, without waiting for its checkpoint.
    pub async fn end(mut self, ending: Ending) {
        if let Some(queuing) = self.spawn_end(ending) {
            let _agent_may_be_ending = queuing.await;
        }
    }

    fn spawn_end(&mut self, ending: Ending) -> Option<JoinHandle<()>> {
        let call = self.call.take()?;
        if self.standing == Standing::Unwatched && !self.steps.has_checkpoints(self.vm) {
            return None;
        }

        self.late_announcement = None;
        let state = self.steps.cluster.state();
        let is_announced = state
            .vms
            .get(&self.vm)
            .is_some_and(|vm| vm.running_step(self.id).is_some());
        if self.standing == Standing::Unannounced && is_announced {
            self.standing = Standing::Announced;
        }

        let mut request = EndStepRequest {
            vm: self.vm.to_string(),
            boot: self.boot,
            command: std::mem::take(&mut self.command),
            exit_code: if let Ending::Exited(code) = ending {
                code
            } else {
                None
            },
            ended_at_ms: self.steps.cluster.now(),
            id: self.id.to_string(),
            ending: self.report_of(ending)?.into(),
        };

        let steps = self.steps.clone();
        let (vm, id, began_at) = (self.vm, self.id, self.began_at);
        let is_unwatched = self.standing == Standing::Unwatched;
        Some(self.steps.tasks.spawn(async move {
            // Only once, because a step that reaches two nodes is recognized by its stored line.
            request.command = steps.stored_command(&request.command).await;
            if is_unwatched {
                let step = RunningStep {
                    is_overlapped: true,
                    ..RunningStep::new(id, &request.command, began_at, steps.cluster.here())
                };
                steps.announce_unwatched(vm, request.boot, step).await;
            }
            steps.queue(vm, request).await;
            drop(call);
        }))
    }

    /// What the VM's node must learn. `None` if there is nothing.
    fn report_of(&self, ending: Ending) -> Option<StepEnding> {
        match (self.standing, ending) {
            (Standing::Continued | Standing::Unwatched, Ending::Withdrawn) => None,
            (_, Ending::Withdrawn) => Some(StepEnding::Withdrawn),
            (Standing::Unannounced | Standing::Unwatched, _) => Some(StepEnding::Unspecified),
            (_, Ending::Exited(_)) => Some(StepEnding::Announced),
            (_, Ending::Detached) => self.is_undisturbed().then_some(StepEnding::Announced),
            (_, Ending::Killed) => Some(StepEnding::Killed),
            (_, Ending::Lost) => None,
        }
    }

    /// False if this agent or the VM has ended the call, and not its client.
    fn is_undisturbed(&self) -> bool {
        let state = self.steps.cluster.state();
        let vm = state.vms.get(&self.vm);
        !self.steps.cancel.is_cancelled()
            && !state.is_switching(self.vm)
            && vm.is_some_and(|vm| vm.phase == Phase::Running && vm.boot == self.boot)
    }
}

impl Drop for OpenStep {
    fn drop(&mut self) {
        self.spawn_end(self.on_drop);
    }
}

/// Passes on the outcome of opening a call in the guest. Withdraws the step if that has failed.
pub async fn opened<T>(
    step: &mut Option<OpenStep>,
    outcome: Result<T, Status>,
) -> Result<T, Status> {
    if let Some(step) = step.take_if(|_| outcome.is_err()) {
        step.end(Ending::Withdrawn).await;
    }
    outcome
}

/// Ends `step` before it passes on the answer in which `finder` finds the end, or else when the answers are dropped.
pub fn until_end<A: Send + 'static>(
    step: Option<OpenStep>,
    answers: Answers<A>,
    finder: impl EndFinder<A> + Send + 'static,
) -> Answers<A> {
    let Some(mut step) = step else { return answers };
    step.on_drop = finder.on_disconnect();

    let call = (answers, Some(step), finder);
    let watched = stream::unfold(call, |(mut answers, mut step, mut finder)| async move {
        let answer = answers.next().await?;
        if let Some(mut open) = step.take() {
            let ending = match &answer {
                Ok(answer) => finder.find_end(answer),
                Err(_) => Some(finder.on_error()),
            };
            open.on_drop = finder.on_disconnect();
            match ending {
                Some(ending) => open.end(ending).await,
                None => step = Some(open),
            }
        }
        Some((answer, (answers, step, finder)))
    });
    watched.fuse().boxed()
}
