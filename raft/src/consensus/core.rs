//! The shared parts of a running member, and single attempts to propose or read. If this node is the leader, an attempt
//! is carried out here, otherwise it is forwarded to the leader. [`super::Handle`] repeats failed attempts;
//! [`super::service`] makes attempts for other members.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use domain::codec;
use openraft::{LogIdOptionExt as _, async_runtime::WatchReceiver as _};
use parking_lot::Mutex;
use proto::peer::ReadIndexRequest;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::spawn_blocking,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    health::{Health, Metrics, Status, is_leader, status},
    machine::Raft,
    peers::{CallError, Peers},
    proposals::{self, Applied, Pending},
    reads,
    wire::ProposeReply,
};
use crate::log::{Durable, LogGuard};

/// Time limit for a request to the leader. A leader that has lost its majority refuses earlier.
const CALL_LIMIT: Duration = Duration::from_secs(5);

/// Result of an attempt. A proposal whose attempt has failed may still be applied.
pub(super) enum Attempt<T> {
    /// The attempt succeeded.
    Done(T),
    /// The attempt failed, but may succeed soon.
    Again,
    /// There is no majority.
    NoQuorum,
    /// The node is stopping or has failed.
    Stopped,
}

/// The leader cannot decode the proposal.
pub(super) struct Unreadable;

/// Result of a proposal.
pub(super) type Outcome = Result<Applied, Unreadable>;

/// A running member.
pub(super) struct Core {
    pub(super) id: u64,
    /// See [`super::App::is_readable`].
    pub(super) is_readable: fn(&[u8]) -> bool,
    pub(super) raft: Raft,
    pub(super) peers: Arc<Peers>,
    pub(super) health: Arc<Health>,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) status: watch::Receiver<Status>,
    pub(super) fatal: watch::Receiver<Option<Arc<str>>>,
    pub(super) proposals: mpsc::Sender<Pending>,
    pub(super) reads: mpsc::Sender<reads::Waiting>,
    /// Reports how much of the log is on disk.
    pub(super) durable: Durable,
    pub(super) stop: CancellationToken,
    pub(super) tasks: TaskTracker,
    /// Closes the log when dropped. This must happen after openraft has ended.
    pub(super) log: Mutex<Option<LogGuard>>,
}

impl Drop for Core {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Core {
    pub(super) fn metrics(&self) -> Metrics {
        self.raft.metrics()
    }

    pub(super) fn status(&self) -> Status {
        Status {
            // More recent than the value in openraft's metrics.
            applied: *self.applied.borrow(),
            ..status(&self.metrics().borrow_watched(), self.health.is_fine())
        }
    }

    /// Returns true if this node is not a voter any more, and this change is committed.
    pub(super) fn is_let_go(&self) -> bool {
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let votes = membership.membership().voter_ids().any(|id| id == self.id);
        let is_sure = metrics.last_applied.index() >= membership.log_id().index();
        // A leader that steps down still reports itself as leader until it hears of another one, which may never
        // happen. So check the state of the node, too.
        !votes && is_sure && !is_leader(&metrics)
    }

    /// Returns true if the node is stopping or has failed.
    pub(super) fn is_stopped(&self) -> bool {
        self.stop.is_cancelled() || self.fatal.borrow().is_some()
    }

    fn leader(&self) -> Option<u64> {
        self.metrics().borrow_watched().current_leader
    }

    /// Waits until `node` is no longer the leader, there is no majority, or this node stops.
    async fn unless_leads(&self, node: u64) {
        let mut metrics = self.metrics();
        tokio::select! {
            _ = metrics.wait_until(|now| now.current_leader != Some(node)) => {}
            () = self.health.lost() => {}
            () = self.stop.cancelled() => {}
        }
    }

    /// Proposes through the leader.
    pub(super) async fn propose(&self, proposal: &Bytes) -> Attempt<Outcome> {
        if self.is_stopped() {
            return Attempt::Stopped;
        }
        if self.health.is_lost() {
            return Attempt::NoQuorum;
        }
        match self.leader() {
            Some(leader) if leader == self.id => self.propose_here(proposal.clone()).await,
            Some(leader) => self.propose_at(leader, proposal).await,
            None => Attempt::Again,
        }
    }

    /// Proposes, if this node is the leader.
    pub(super) async fn propose_here(&self, proposal: Bytes) -> Attempt<Outcome> {
        if !is_leader(&self.metrics().borrow_watched()) {
            return Attempt::Again;
        }
        if self.health.is_lost() {
            return Attempt::NoQuorum;
        }
        if !(self.is_readable)(&proposal) {
            return Attempt::Done(Err(Unreadable));
        }

        let (done, outcome) = oneshot::channel();
        let work = async {
            self.proposals
                .send(Pending { proposal, done })
                .await
                .map_err(|_| ())?;
            outcome.await.map_err(|_| ())
        };
        tokio::select! {
            biased;
            answer = work => match answer {
                Ok(Ok(applied)) => Attempt::Done(Ok(applied)),
                Ok(Err(proposals::Refused::NotLeader)) => Attempt::Again,
                Ok(Err(proposals::Refused::Stopped)) | Err(()) => {
                    Attempt::Stopped
                }
            },
            () = self.health.lost() => Attempt::NoQuorum,
            () = self.stop.cancelled() => Attempt::Stopped,
        }
    }

    async fn propose_at(&self, leader: u64, proposal: &Bytes) -> Attempt<Outcome> {
        let payload = codec::encode(proposal);
        let call = self.peers.exchange(
            leader,
            CALL_LIMIT,
            payload,
            |mut client, message| async move { client.propose(message).await },
        );
        let answer: Result<ProposeReply, CallError> = tokio::select! {
            biased;
            answer = call => answer,
            () = self.unless_leads(leader) => return Attempt::Again,
        };
        match answer {
            Ok(ProposeReply::Applied { index, outcome }) => {
                Attempt::Done(Ok(Applied { index, outcome }))
            }
            Ok(ProposeReply::Unreadable) => Attempt::Done(Err(Unreadable)),
            Ok(ProposeReply::NotLeader { .. }) => Attempt::Again,
            Ok(ProposeReply::NoQuorum { .. }) => self.leader_lacks_quorum(),
            Err(error) => {
                tracing::debug!(leader, %error, "a proposal could not be forwarded");
                Attempt::Again
            }
        }
    }

    /// Returns the log index that a linearizable read must have applied.
    pub(super) async fn read_index(&self) -> Attempt<u64> {
        if self.is_stopped() {
            return Attempt::Stopped;
        }
        if self.health.is_lost() {
            return Attempt::NoQuorum;
        }
        match self.leader() {
            Some(leader) if leader == self.id => self.read_index_here().await,
            Some(leader) => self.read_index_at(leader).await,
            None => Attempt::Again,
        }
    }

    /// Returns the index for a linearizable read, if this node is the leader.
    pub(super) async fn read_index_here(&self) -> Attempt<u64> {
        let (done, index) = oneshot::channel();
        if self.reads.send(done).await.is_err() {
            return Attempt::Stopped;
        }
        match index.await {
            Ok(Ok(index)) => Attempt::Done(index),
            Ok(Err(reads::Refused::NotLeader)) => Attempt::Again,
            // On a busy machine a single round may fail although there is a majority.
            Ok(Err(reads::Refused::NoQuorum)) if !self.health.is_lost() => Attempt::Again,
            Ok(Err(reads::Refused::NoQuorum)) => Attempt::NoQuorum,
            Ok(Err(reads::Refused::Stopped)) | Err(_) => Attempt::Stopped,
        }
    }

    async fn read_index_at(&self, leader: u64) -> Attempt<u64> {
        let request = ReadIndexRequest {
            cluster_id: self.peers.cluster_id().into(),
            target: leader,
        };
        let call = self
            .peers
            .call(leader, CALL_LIMIT, |mut client| async move {
                client.read_index(request).await
            });
        let answer = tokio::select! {
            biased;
            answer = call => answer,
            () = self.unless_leads(leader) => return Attempt::Again,
        };
        match answer {
            Ok(answer) => Attempt::Done(answer.index),
            Err(CallError::Status { status, .. }) if says_no_quorum(&status) => {
                self.leader_lacks_quorum()
            }
            Err(error) => {
                tracing::debug!(leader, %error, "the leader did not return its read index");
                Attempt::Again
            }
        }
    }

    /// Interprets a leader's refusal. At the end of an outage, a follower hears the leader before the leader has its
    /// acknowledgement, which may be the one that restores the quorum.
    fn leader_lacks_quorum<T>(&self) -> Attempt<T> {
        if self.health.is_recovering() {
            Attempt::Again
        } else {
            Attempt::NoQuorum
        }
    }

    /// Ends all tasks, then openraft, then the log.
    pub(super) async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        if let Some(log) = &*self.log.lock() {
            log.hurry();
        }
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "openraft did not shut down cleanly");
        }
        self.tasks.wait().await;
        let log = self.log.lock().take();
        if let Err(error) = spawn_blocking(move || drop(log)).await {
            tracing::error!(%error, "the log was not closed cleanly");
        }
    }
}

/// Metadata key on the status that a leader without a majority returns.
pub(super) const NO_QUORUM: &str = "forkypig-no-quorum";

/// Returns true if the leader answered that it has lost its majority.
pub(super) fn says_no_quorum(status: &tonic::Status) -> bool {
    status.metadata().contains_key(NO_QUORUM)
}
