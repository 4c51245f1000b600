//! Creates the forks that programs run in. Callers ask for single forks; requests to the cluster
//! combine them.

use std::{cell::RefCell, collections::VecDeque, convert::Infallible};

use futures::stream::{FuturesUnordered, StreamExt as _};
use proto::v1::{DeleteVmRequest, ForkRequest, ForkedVm, Reason};
use tokio::sync::{Notify, oneshot};
use ulid::Ulid;

use super::{lease::Lease, program::AttemptError};
use crate::{
    change,
    failure::{Failure, FailureKind},
    reach::Reach,
};

/// Number of requests in flight. Callers that ask meanwhile share the next request.
const AT_ONCE: usize = 4;
/// Most forks in one request, the limit of the API.
const MOST: usize = 1_000;

/// A running fork.
#[derive(Debug, Clone)]
pub struct Fork {
    /// Id of the VM.
    pub id: String,
    /// Name of the VM.
    pub name: String,
    /// Name of the node that the VM runs on.
    pub node: String,
}

/// Why a fork was not created.
#[derive(Debug)]
pub enum Refused {
    /// There is no room for the fork at the moment.
    NoRoom(Failure),
    /// No agent answers.
    Unreachable(Failure),
    /// The fork failed. Another try may succeed.
    Failed(AttemptError),
    /// The request can never succeed.
    Final(Failure),
}

type Answer = oneshot::Sender<Result<Fork, Refused>>;

/// Creates forks of one snapshot.
pub struct Forks<'a> {
    reach: &'a Reach,
    lease: &'a Lease<'a>,
    /// Template for all requests.
    template: ForkRequest,
    waiting: RefCell<VecDeque<Answer>>,
    /// Notified when a caller asks for a fork.
    requested: Notify,
}

impl<'a> Forks<'a> {
    /// Creates forks as `template` says, which belong to `lease`.
    pub fn new(reach: &'a Reach, lease: &'a Lease<'a>, template: ForkRequest) -> Self {
        Self {
            reach,
            lease,
            template,
            waiting: RefCell::default(),
            requested: Notify::new(),
        }
    }

    /// Asks for a fork, and waits for it. Needs a running [`Forks::serve`].
    pub async fn ask(&self) -> Result<Fork, Refused> {
        let (answer, answered) = oneshot::channel();
        self.waiting.borrow_mut().push_back(answer);
        self.requested.notify_one();
        answered
            .await
            .unwrap_or(Err(Refused::Failed(AttemptError::MapEnded)))
    }

    /// Creates the requested forks. Never returns.
    pub async fn serve(&self) -> Infallible {
        let mut under_way = FuturesUnordered::new();
        loop {
            while under_way.len() < AT_ONCE
                && let Some(batch) = self.batch()
            {
                under_way.push(self.make(batch));
            }
            tokio::select! {
                () = self.requested.notified() => {}
                Some(()) = under_way.next() => {}
            }
        }
    }

    /// Takes the waiting callers, as many as one request can serve.
    fn batch(&self) -> Option<Vec<Answer>> {
        let mut waiting = self.waiting.borrow_mut();
        let count = waiting.len().min(MOST);
        (count > 0).then(|| waiting.drain(..count).collect())
    }

    async fn make(&self, mut batch: Vec<Answer>) {
        loop {
            let failure = match self.fork(batch.len()).await {
                Ok(children) => return self.hand_out(batch, children),
                Err(failure) => failure,
            };

            // Half of the forks may fit.
            let rest = if is_no_room(failure.reason) && batch.len() > 1 {
                batch.split_off(batch.len() / 2)
            } else {
                std::mem::take(&mut batch)
            };
            for answer in rest {
                // The caller may be gone.
                let _gone = answer.send(Err(refused(failure.clone())));
            }
            if batch.is_empty() {
                return;
            }
        }
    }

    fn hand_out(&self, batch: Vec<Answer>, children: Vec<ForkedVm>) {
        for (answer, child) in batch.into_iter().zip(children) {
            let is_host_full = is_no_room(child.error_reason());
            let fork = match child.error {
                error if error.is_empty() => Ok(Fork {
                    id: child.id,
                    name: child.name,
                    node: child.node,
                }),
                // The failed fork is deleted when the lease ends.
                error if is_host_full => Err(Refused::NoRoom(Failure::refused(error, ""))),
                error => Err(Refused::Failed(AttemptError::Fork(error))),
            };
            let _gone = answer.send(fork);
        }
    }

    async fn fork(&self, count: usize) -> Result<Vec<ForkedVm>, Failure> {
        let request = ForkRequest {
            count: count as u32,
            keep: Some(self.lease.keeps()),
            // A fork ends with its only step.
            checkpoints: Some(Default::default()),
            request_id: Ulid::generate().to_string(),
            ..self.template.clone()
        };
        let forked = change!(self.reach, vms.fork, request)?;
        Ok(forked.children)
    }

    /// Deletes a fork. If that fails, the fork is deleted when the lease ends.
    pub async fn remove(&self, fork: &Fork) {
        let request = DeleteVmRequest {
            vm: fork.id.clone(),
            force: true,
            request_id: Ulid::generate().to_string(),
        };
        let removed = change!(self.reach, vms.delete_vm, request);
        if let Err(failure) = removed {
            tracing::debug!(fork = fork.name, why = failure.message(), "not deleted");
        }
    }
}

pub(crate) fn is_no_room(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::NoCapacity | Reason::OverQuota | Reason::DiskFull
    )
}

/// Classifies a refused request for forks.
fn refused(failure: Failure) -> Refused {
    match failure.reason {
        _ if failure.kind == FailureKind::Unreachable => Refused::Unreachable(failure),
        reason if is_no_room(reason) => Refused::NoRoom(failure),
        Reason::InvalidField
        | Reason::NotFound
        | Reason::Ambiguous
        | Reason::WrongState
        | Reason::HostUnfit
        | Reason::NotAllowed
        | Reason::NotSupported
        | Reason::AuthorityReplaced
        | Reason::BadPosition => Refused::Final(failure),
        _ => Refused::Failed(AttemptError::Call(failure)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_refusal_means() {
        let of = |reason| {
            let mut failure = Failure::refused("x", "");
            failure.reason = reason;
            refused(failure)
        };
        assert!(matches!(of(Reason::NoCapacity), Refused::NoRoom(_)));
        assert!(matches!(of(Reason::NotFound), Refused::Final(_)));
        for passing in [Reason::NodeOffline, Reason::Pending, Reason::Unspecified] {
            assert!(matches!(of(passing), Refused::Failed(_)), "{passing:?}");
        }
    }
}
