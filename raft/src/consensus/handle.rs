//! Access to a running member: proposals and linearizable reads from any node, the published state, and the status of
//! the consensus. Used by [`crate::node`].

use std::{collections::BTreeMap, future::pending, sync::Arc};

use bytes::Bytes;
use domain::{Published, codec::PROPOSAL_LIMIT};
use openraft::{EmptyNode, async_runtime::WatchReceiver as _, errors::RaftError};
use os::backoff::Backoff;
use proto::peer::raft_service_server::RaftServiceServer;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use super::{
    app::App,
    core::{Attempt, Core, Unreadable},
    errors::{InitializeError, ProposeError, Unavailable},
    health::Status,
    replica::Substitute,
    service::Service,
    wire::MESSAGE_LIMIT,
};

/// The pauses between attempts.
const BACKOFF: Backoff = Backoff::from_millis(10, 100);

/// Result of a proposal. The local state includes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// Log index at which the proposal was applied.
    pub index: u64,
    /// Outcome returned by the state machine.
    pub outcome: Vec<u8>,
}

/// Confirmation by a majority that a node is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leading {
    /// Time at which the majority was asked. No other leader had been elected by then.
    pub since: Instant,
    /// Term of the leadership.
    pub term: u64,
    /// Committed index at that time. Includes all committed entries of earlier terms.
    pub index: u64,
}

/// A running Raft member.
pub struct Handle<A: App> {
    pub(super) core: Arc<Core>,
    pub(super) published: watch::Receiver<Published<A::View>>,
    pub(crate) substitute: Substitute<A>,
}

impl<A: App> Clone for Handle<A> {
    fn clone(&self) -> Self {
        Self {
            core: Arc::clone(&self.core),
            published: self.published.clone(),
            substitute: Arc::clone(&self.substitute),
        }
    }
}

impl<A: App> Handle<A> {
    /// Proposes through the leader, on whichever node it is. Returns the outcome when this node has applied the
    /// proposal.
    ///
    /// Repeats the attempt until the deadline, or until there has been no majority for some time. The proposal may
    /// therefore be applied more than once, so it must contain what makes a repetition harmless.
    pub async fn propose(
        &self,
        proposal: Vec<u8>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        let limit = usize::try_from(PROPOSAL_LIMIT).unwrap_or(usize::MAX);
        if proposal.len() > limit {
            return Err(ProposeError::TooLarge {
                size: proposal.len(),
                limit,
            });
        }

        let proposal = Bytes::from(proposal);
        let applied = self
            .repeat(deadline, || self.core.propose(&proposal))
            .await?
            .map_err(|Unreadable| ProposeError::Unreadable)?;

        // The leader has applied the proposal, but the caller goes on to read this node's state.
        self.until_applied(applied.index, deadline).await?;
        Ok(Proposed {
            index: applied.index,
            outcome: applied.outcome.into(),
        })
    }

    /// Proposes once, if this node is the leader. Neither forwards nor repeats the proposal.
    pub async fn propose_leading(&self, proposal: Vec<u8>) -> Result<Proposed, ProposeError> {
        let applied = match self.core.propose_here(Bytes::from(proposal)).await {
            Attempt::Done(applied) => applied.map_err(|Unreadable| ProposeError::Unreadable)?,
            Attempt::Again | Attempt::NoQuorum => return Err(Unavailable::NoLeader.into()),
            Attempt::Stopped => return Err(Unavailable::Stopped.into()),
        };
        // The leader itself has applied the proposal, so this wait is short.
        let mut here = self.core.applied.clone();
        let reached = here.wait_for(|index| *index >= applied.index);
        if reached.await.is_err() {
            return Err(Unavailable::Stopped.into());
        }
        Ok(Proposed {
            index: applied.index,
            outcome: applied.outcome.into(),
        })
    }

    /// Confirms with a majority that this node is the leader. Returns `None` if it is not, or if the majority does not
    /// answer in time.
    pub async fn confirm_leading(&self) -> Option<Leading> {
        let since = Instant::now();
        let term = self.status().term;
        match self.core.read_index_here().await {
            Attempt::Done(index) if self.status().term == term => {
                Some(Leading { since, term, index })
            }
            _ => None,
        }
    }

    /// Waits until this node's state includes every proposal that any node had acknowledged before the call. Returns
    /// the index that the state had to reach.
    pub async fn read_barrier(&self, deadline: Instant) -> Result<u64, Unavailable> {
        let index = self.repeat(deadline, || self.core.read_index()).await?;
        self.until_applied(index, deadline).await?;
        Ok(index)
    }

    async fn repeat<T, Fut: Future<Output = Attempt<T>>>(
        &self,
        deadline: Instant,
        attempt: impl Fn() -> Fut,
    ) -> Result<T, Unavailable> {
        let mut pauses = BACKOFF.start();
        let mut status = self.core.status.clone();
        loop {
            let Ok(attempted) = timeout_at(deadline, attempt()).await else {
                return Err(Unavailable::Deadline);
            };
            match attempted {
                Attempt::Done(value) => return Ok(value),
                Attempt::Again => {}
                Attempt::NoQuorum => return Err(Unavailable::NoLeader),
                Attempt::Stopped => return Err(Unavailable::Stopped),
            }

            // A new leader ends the pause early.
            let pause = async {
                tokio::select! {
                    () = sleep(pauses.next_pause()) => {}
                    _ = status.changed() => {}
                }
            };
            if timeout_at(deadline, pause).await.is_err() {
                return Err(Unavailable::Deadline);
            }
        }
    }

    async fn until_applied(&self, index: u64, deadline: Instant) -> Result<(), Unavailable> {
        let mut applied = self.core.applied.clone();
        tokio::select! {
            biased;
            reached = applied.wait_for(|applied| *applied >= index) => match reached {
                Ok(_) => Ok(()),
                Err(_) => Err(Unavailable::Stopped),
            },
            () = self.core.stop.cancelled() => Err(Unavailable::Stopped),
            () = tokio::time::sleep_until(deadline) => Err(Unavailable::Deadline),
        }
    }

    /// Watches the state, which is published after each applied batch.
    pub fn view(&self) -> watch::Receiver<Published<A::View>> {
        self.published.clone()
    }

    /// Returns the status of the consensus, as this node sees it.
    pub fn status(&self) -> Status {
        self.core.status()
    }

    /// Watches the status. Changes that affect only log indexes are not reported.
    pub fn metrics_changed(&self) -> watch::Receiver<Status> {
        self.core.status.clone()
    }

    /// Waits until this node is not a voter any more, and this change is committed.
    pub async fn let_go(&self) {
        let mut metrics = self.core.metrics();
        while !self.core.is_let_go() {
            if metrics.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    /// Makes this leader silent for a moment, so that the other voters elect another. Returns false, and does nothing,
    /// if that was tried recently in this term.
    pub fn step_aside(&self) -> bool {
        self.core.peers.step_aside(self.status().term)
    }

    /// Returns when `node` last answered a call of this member. A leader calls all members several times a second.
    pub fn answered_at(&self, node: u64) -> Option<Instant> {
        self.core.peers.answered_at(node)
    }

    /// Makes this node the first member of a new cluster. Does nothing if the node already belongs to a cluster.
    pub async fn initialize(&self) -> Result<(), InitializeError> {
        let members = BTreeMap::from([(self.core.id, EmptyNode {})]);
        match self.core.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(openraft::errors::InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(InitializeError(error.into())),
        }
    }

    /// Returns the service that the other members call, with limits on message sizes.
    pub fn service(&self) -> RaftServiceServer<Service> {
        RaftServiceServer::new(Service(Arc::clone(&self.core)))
            .max_decoding_message_size(MESSAGE_LIMIT)
            .max_encoding_message_size(MESSAGE_LIMIT)
    }

    /// Watches the reason of a fatal failure: the log or the state cannot be written, or an entry cannot be applied.
    /// The process must end then.
    pub fn fatal(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.core.fatal.clone()
    }

    /// Closes the connections to all peers after this node's certificate changed. They are opened again when needed.
    pub fn redial(&self) {
        self.core.peers.redial();
    }

    /// Stops the member. Returns when its tasks have ended and the log is closed.
    pub async fn shutdown(&self) {
        self.core.shutdown().await;
    }
}
