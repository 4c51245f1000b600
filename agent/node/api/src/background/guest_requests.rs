//! Handles requests that guests send to their host: forking themselves, ending themselves, marking steps, and waiting
//! for their forks. A guest can act on its own VM only.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use common::tasks::TaskTracker;
use domain::{Actor, Phase, State, Vm, VmId};
use guest::channel::{
    link::Stream,
    message::{self, Answer, Child, Ended, Forked, request::What},
    mux::Broken,
};
use proto::v1::{ForkRequest, ForkResponse};
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use vms::{
    Vms,
    command::VmCommand,
    guest::{GuestRequest, identity},
};

use crate::{
    calls::{cluster_access::ClusterAccess, steps::Steps},
    errors::ApiError,
    parts::from_node,
    services::vm::fork::{Forker, Requester},
};

/// Time limit for a fork that a guest requests. After a timeout, the guest can repeat the same request.
const FORK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a marked step waits for other operations on its VM.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum length of the request name that a guest chooses. With a prefix, it becomes the id of a request to the
/// cluster.
const MAX_REQUEST: usize = 28;

/// Why a fork that a guest requested failed.
#[derive(Debug, thiserror::Error)]
enum ForkError {
    #[error("the request's name must be 1 to {MAX_REQUEST} hexadecimal digits")]
    RequestName,
    #[error("this VM was deleted")]
    Deleted,
    #[error(transparent)]
    Api(Box<ApiError>),
}

/// Why a step that a guest has marked has no checkpoint.
#[derive(Debug, thiserror::Error)]
enum MarkError {
    #[error("this VM has no checkpoints: turn them on with `fpagent checkpoints on`")]
    Off,
    #[error("the step has got no checkpoint: `fpagent log` says why")]
    Gap,
}

/// The guest has forked no child with this name or id.
#[derive(Debug, thiserror::Error)]
#[error("this VM has not forked a VM {0:?} by itself")]
struct UnknownChild(String);

from_node! {
    /// Answers guests.
    GuestRequests {
        cluster: ClusterAccess,
        vms: Arc<Vms>,
        cancel: CancellationToken,
        tasks: TaskTracker,
        forker: Forker,
        steps: Steps,
    }
}

impl GuestRequests {
    /// Handles the requests of all guests until the node stops.
    pub async fn run(self, mut requests: mpsc::Receiver<GuestRequest>) {
        loop {
            let request = tokio::select! {
                () = self.cancel.cancelled() => return,
                request = requests.recv() => request,
            };
            let Some(GuestRequest { vm, what, stream }) = request else {
                return;
            };
            let Ok(vm) = vm.parse::<VmId>() else {
                stream.fail("the id of this VM is invalid");
                continue;
            };

            let api = self.clone();
            let ended = self.cancel.clone();
            self.tasks.spawn(async move {
                let done = tokio::select! {
                    () = ended.cancelled() => Err(Broken::Lost("the host's agent is being stopped".to_owned())),
                    done = api.answer(vm, what, &stream) => done,
                };
                match done {
                    Ok(()) => stream.close(),
                    // The guest cannot be told: its connection is gone.
                    Err(broken) => tracing::debug!(%vm, %broken, "a guest's request was interrupted"),
                }
            });
        }
    }

    async fn answer(&self, vm: VmId, what: What, stream: &Stream) -> Result<(), Broken> {
        match what {
            What::Fork(fork) => {
                let forked = match self.fork_for(vm, fork).await {
                    Ok(response) => forked(&response),
                    Err(error) => Forked {
                        error: error.to_string(),
                        children: Vec::new(),
                    },
                };
                stream.tell(&forked).await
            }
            What::Exit(exit) => {
                if let Err(gone) = self.exit(vm, exit).await {
                    let error = gone.to_string();
                    return stream.tell(&Answer { error }).await;
                }
                // There is no answer, so the program waits until the shutdown ends it.
                stream.hear::<Answer>().await.map(drop)
            }
            What::Checkpoint(mark) => {
                let marked = tokio::select! {
                    marked = self.mark_step(vm, mark) => marked,
                    // Otherwise a guest could pile up waiting marks, by closing their streams.
                    _gone = stream.hear::<Answer>() => return Err(Broken::Cancelled),
                };
                let error = marked
                    .err()
                    .map(|error| error.to_string())
                    .unwrap_or_default();
                stream.tell(&Answer { error }).await
            }
            What::Wait(wait) => self.wait_for_children(vm, &wait.children, stream).await,
            What::Exec(_)
            | What::Continue(_)
            | What::Carry(_)
            | What::Send(_)
            | What::Receive(_)
            | What::Forward(_)
            | What::Grow(_)
            | What::Resize(_)
            | What::Sandbox(_)
            | What::Trust(_)
            | What::Mounts(_)
            | What::Devices(_)
            | What::AwaitStep(_)
            | What::Secrets(_)
            | What::FetchSecret(_)
            | What::Look(_) => {
                stream.fail("a guest cannot send this request to its host");
                Ok(())
            }
        }
    }

    /// Begins the shutdown of a guest's VM.
    async fn exit(&self, vm: VmId, exit: message::Exit) -> Result<(), vms::Gone> {
        let handle = self.vms.get(vm).ok_or(vms::Gone)?;
        handle.tell(VmCommand::Exit(exit.code)).await
    }

    /// Records a step, and waits for its checkpoint.
    async fn mark_step(&self, id: VmId, mark: message::Checkpoint) -> Result<(), MarkError> {
        if let Some(handle) = self.vms.get(id) {
            handle.admit_mark().await;
        }

        // The guest runs before its fork, reset or move has ended.
        let settled = self
            .cluster
            .wait_for(Instant::now() + SETTLE_TIMEOUT, |state| {
                (is_known_to_be_up(state.vms.get(&id)) && !state.has_operation(id)).then_some(())
            });
        let _else_a_gap = settled.await;

        // The guest agent in a snapshot from 0.6.0 or earlier does not say which program has made the mark.
        let marked_by = match (&mark.step, self.cluster.state().vms.get(&id)) {
            (Some(step), _) => Vec::from_iter(step.parse()),
            (None, vm) => vm
                .iter()
                .flat_map(|vm| vm.running_steps())
                .map(|step| step.id)
                .collect(),
        };
        let command = format!("(mark) {}", mark.message);
        if !self.steps.mark(id, &command, mark.code, marked_by).await {
            return Err(MarkError::Off);
        }
        self.cluster.await_checkpoints(id).await;

        let state = self.cluster.state();
        match state.vms.get(&id).and_then(|vm| vm.trail.as_ref()) {
            Some(trail) if trail.steps() == 0 => Ok(()),
            _ => Err(MarkError::Gap),
        }
    }

    async fn fork_for(&self, vm: VmId, fork: message::Fork) -> Result<ForkResponse, ForkError> {
        if !is_request_name(&fork.request) {
            return Err(ForkError::RequestName);
        }
        let request = ForkRequest {
            source: vm.to_string(),
            count: fork.count,
            name: fork.name,
            request_id: format!("{}{}", identity::request_prefix(vm), fork.request),
            ..ForkRequest::default()
        };

        let now = Instant::now();
        let deadline = now + FORK_TIMEOUT;
        let up = self.cluster.wait_for(deadline, |state| {
            is_known_to_be_up(state.vms.get(&vm)).then_some(())
        });
        // After a timeout, the fork below fails with the right reason.
        let _in_time = up.await;

        // A guest acts on behalf of its VM's owner.
        let by = match self.cluster.state().vms.get(&vm) {
            Some(vm) => Actor::user(vm.ownership.owner.as_str()),
            None => return Err(ForkError::Deleted),
        };
        self.forker
            .fork(&by, request, Requester::Guest, now, deadline)
            .await
            .map_err(|error| ForkError::Api(Box::new(error)))
    }

    /// Reports how each child ended, until all have ended or the guest stops listening.
    async fn wait_for_children(
        &self,
        vm: VmId,
        names: &[String],
        stream: &Stream,
    ) -> Result<(), Broken> {
        let deadline = Instant::now() + FORK_TIMEOUT;
        let state = match self.cluster.read(deadline).await {
            Ok(state) => state,
            Err(error) => return refuse(stream, error.to_string()).await,
        };
        let mut waiting = match children(&state, vm, names) {
            Ok(children) => children,
            Err(problem) => return refuse(stream, problem.to_string()).await,
        };

        let mut published = self.cluster.raft.published();
        loop {
            let state = Arc::clone(&published.borrow_and_update().view);
            let ended: Vec<VmId> = waiting
                .iter()
                .copied()
                .filter(|child| has_ended(state.vms.get(child)))
                .collect();
            for child in ended {
                waiting.remove(&child);
                stream.tell(&how_it_ended(&state, child)).await?;
            }
            if waiting.is_empty() {
                return Ok(());
            }

            tokio::select! {
                changed = published.changed() => if changed.is_err() {
                    return Err(Broken::Lost("the host's agent is being stopped".to_owned()));
                },
                // The guest sends nothing more: anything received here is the end of the stream.
                _gone = stream.hear::<Answer>() => return Err(Broken::Cancelled),
            }
        }
    }
}

fn is_request_name(text: &str) -> bool {
    (1..=MAX_REQUEST).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn forked(response: &ForkResponse) -> Forked {
    let children = response.children.iter().map(|child| Child {
        name: child.name.clone(),
        id: child.id.clone(),
        error: child.error.clone(),
    });
    Forked {
        error: String::new(),
        children: children.collect(),
    }
}

async fn refuse(stream: &Stream, error: String) -> Result<(), Broken> {
    let refused = Ended {
        error,
        ..Ended::default()
    };
    stream.tell(&refused).await
}

/// Returns the named children of a VM that the guest itself forked, or all of them if no name is given.
fn children(state: &State, parent: VmId, names: &[String]) -> Result<BTreeSet<VmId>, UnknownChild> {
    let children = state.vms.values().filter(|vm| {
        vm.by_guest
            && vm
                .parent
                .as_ref()
                .is_some_and(|captured| captured.vm == parent)
    });
    if names.is_empty() {
        return Ok(children.map(|vm| vm.id).collect());
    }

    let children: Vec<_> = children.collect();
    names
        .iter()
        .map(|name| {
            children
                .iter()
                .find(|vm| vm.name == *name || vm.id.to_string() == *name)
                .map(|vm| vm.id)
                .ok_or_else(|| UnknownChild(name.clone()))
        })
        .collect()
}

/// Returns true if the state contains the VM's phase since its last start. A fork can run and send requests before
/// that.
fn is_known_to_be_up(vm: Option<&Arc<Vm>>) -> bool {
    vm.is_none_or(|vm| {
        vm.reported_boot == vm.boot && !matches!(vm.phase, Phase::Pending | Phase::Restarting)
    })
}

/// Returns true if a VM has ended for good, or was deleted.
fn has_ended(vm: Option<&Arc<Vm>>) -> bool {
    vm.is_none_or(|vm| {
        matches!(vm.phase, Phase::Stopped | Phase::Failed) && vm.reported_boot == vm.boot
    })
}

fn how_it_ended(state: &State, child: VmId) -> Ended {
    let Some(vm) = state.vms.get(&child) else {
        return Ended {
            id: child.to_string(),
            how: "it was deleted".to_owned(),
            ..Ended::default()
        };
    };
    let ending = vm.ending.as_ref();
    Ended {
        name: vm.name.clone(),
        id: child.to_string(),
        code: ending.and_then(|ending| ending.exit_code),
        how: ending.map_or_else(|| vm.reason.clone(), |ending| ending.detail.clone()),
        error: String::new(),
    }
}
