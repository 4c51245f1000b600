//! This node as a member of its cluster: the replicated state, proposals to change it, the cluster time, the other
//! nodes, and this node's certificates.

pub mod clock;
pub mod duplicates;
pub mod findings;
pub mod heartbeats;
pub mod link_checks;
pub mod links;
pub mod network;
pub mod peers;
pub mod queue;
pub mod rotation;
mod store;
pub mod vault;

use std::{sync::Arc, time::Duration};

use ::store::{BucketError, Objects};
use domain::{
    Actor, Candidate, ClusterId, Command, Millis, NodeId, Outcome, Proposal, Published, Rejection,
    RequestKey, Room, State,
};
use os::ticks::IDLE_TICK;
use parking_lot::RwLock;
use raft::node::{Handle, ProposeError};
use tokio::{
    sync::{OnceCell, watch},
    time::{Instant, sleep, timeout_at},
};
use tokio_util::sync::CancellationToken;
use trust::{authority::Authority, identity::Identity, tls::own::OwnCertificate};

use self::{clock::Clock, heartbeats::HeartbeatLog, peers::Peers, store::BucketClient};
use crate::metrics;

/// Time limit for one attempt to report a fact to the cluster.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts.
const REPORT_PAUSE: Duration = Duration::from_millis(200);
/// How long a proposal on a node that has just started waits for the cluster time, before it fails as if there were no
/// leader.
const TIME_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for one attempt to read the latest state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// This node's membership in its cluster.
#[derive(Debug)]
pub struct Cluster {
    /// The node's identity: its number, cluster and known members.
    pub identity: Identity,
    /// The consensus, with the replicated state.
    pub raft: Handle,
    /// The cluster time.
    pub clock: Arc<Clock>,
    /// Which nodes are online.
    pub heartbeats: HeartbeatLog,
    /// Which nodes cannot connect to each other.
    pub links: links::Links,
    /// The problems that single nodes have found.
    pub findings: findings::Findings,
    /// Agents that use the same identity.
    pub duplicates: duplicates::Duplicates,
    /// The requests that wait for room.
    pub queue: queue::RoomQueue,
    /// The connections to the other nodes.
    pub peers: Arc<Peers>,
    /// The certificates that this node presents, and the authorities that it trusts.
    pub own: Arc<OwnCertificate>,
    /// Held while a replacement of the authority is being started.
    pub replacing: tokio::sync::Mutex<()>,
    /// The certificate authority with which this node signs.
    signing: RwLock<Arc<Authority>>,
    bucket: BucketClient,
    /// Set once this agent's state has been up to date.
    caught_up: OnceCell<()>,
    /// Cancelled when the agent ends.
    cancel: CancellationToken,
}

impl Cluster {
    /// Creates the handle. `authority` signs certificates; `own` are the certificates that this node presents.
    pub fn new(
        identity: Identity,
        raft: Handle,
        clock: Arc<Clock>,
        peers: Arc<Peers>,
        own: Arc<OwnCertificate>,
        authority: Authority,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            identity,
            raft,
            clock,
            heartbeats: HeartbeatLog::default(),
            links: links::Links::default(),
            findings: findings::Findings::default(),
            duplicates: duplicates::Duplicates::default(),
            queue: queue::RoomQueue::default(),
            peers,
            own,
            replacing: tokio::sync::Mutex::default(),
            signing: RwLock::new(Arc::new(authority)),
            bucket: BucketClient::default(),
            caught_up: OnceCell::new(),
            cancel,
        }
    }

    pub fn id(&self) -> ClusterId {
        ClusterId(self.identity.cluster.0)
    }

    /// The cluster's objects in its bucket. Sends no request.
    pub fn bucket(&self) -> Result<Arc<Objects>, BucketError> {
        self.bucket
            .objects(self.id(), &self.state(), &self.authority())
    }

    /// This node's number.
    pub fn here(&self) -> NodeId {
        self.identity.node
    }

    /// The cluster time, for use in commands.
    pub fn now(&self) -> Millis {
        self.clock.now()
    }

    /// Records this host's clock reading, if this node is the leader.
    pub fn hear_own_clock(&self) {
        let status = self.raft.status();
        if status.leader == Some(self.here()) {
            let reading = clock::of_host();
            self.clock.hear(self.here(), reading, &status.voters);
        }
    }

    /// The authority with which this node signs now.
    pub fn authority(&self) -> Arc<Authority> {
        Arc::clone(&self.signing.read())
    }

    /// Signs with `authority` from now on.
    pub fn set_authority(&self, authority: Authority) {
        *self.signing.write() = Arc::new(authority);
    }

    /// The nodes that can be given work: those that are online and can be reached. `room` are this node's current free
    /// resources.
    pub fn candidates(&self, room: Option<Room>) -> Vec<Candidate> {
        let mut all = self.heartbeats.candidates().unwrap_or_default();
        let avoided = self.links.verdict().avoided;
        all.retain(|one| !avoided.contains(&one.node));
        if let Some(own) = all.iter_mut().find(|one| one.node == self.here()) {
            own.room = room;
        }
        all
    }

    /// Time since `node` last called or answered this node, which has been the leader since `since`. Only this may
    /// justify giving up a node or its VMs: behind a link that works in one direction, the guests are intact.
    pub fn lifeless_for(&self, node: NodeId, since: Instant) -> Duration {
        let answered = self.raft.answered_at(node);
        self.heartbeats
            .silent_for(node, answered.map_or(since, |at| at.max(since)))
    }

    /// True if this node hears a leader that has a majority, and is not known to be unable to call it.
    pub fn has_quorum(&self) -> bool {
        let status = self.raft.status();
        let is_locked_out = self.heartbeats.online().is_none()
            && status
                .leader
                .is_some_and(|leader| self.links.unreachable().contains(&leader));
        status.quorum_ok && !is_locked_out
    }

    /// The number of requests that wait for room on a node. 0 if the node is offline.
    pub fn queued_on(&self, node: NodeId) -> u32 {
        if node == self.here() {
            return self.queue.count();
        }
        let is_online = self
            .heartbeats
            .online()
            .is_some_and(|online| online.contains(&node));
        if !is_online {
            return 0;
        }
        self.queue.reported.lock().get(&node).copied().unwrap_or(0)
    }

    /// Drops what this node knows of former members. With ephemeral nodes, their number has no bound.
    pub fn forget_removed_nodes(&self) {
        let state = self.state();
        self.heartbeats.forget_removed(&state);
        self.peers.forget_removed(&state);
        self.duplicates.forget_removed(&state);
        self.queue
            .reported
            .lock()
            .retain(|node, _| !state.was_removed(*node));
    }

    /// Reconnects to all peers, because this node's certificates have changed. Calls in flight continue.
    pub fn redial(&self) {
        self.peers.redial();
        self.raft.redial();
    }

    /// The replicated state as this node has applied it.
    pub fn state(&self) -> Arc<State> {
        self.raft.state()
    }

    /// Proposes a change on behalf of the cluster itself.
    pub async fn propose(
        &self,
        request: Option<RequestKey>,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        self.propose_for(&Actor::cluster(), request, command, deadline)
            .await
    }

    /// Proposes a change on behalf of `by`. Fails without a leader if the cluster time stays unknown.
    pub async fn propose_for(
        &self,
        by: &Actor,
        request: Option<RequestKey>,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        // The cluster time is known only after these commands.
        if !matches!(command, Command::Found(_) | Command::Migrate(_)) {
            self.until_ready_to_propose(deadline).await?;
        }

        // These commands delete whatever has ended by the proposal's time.
        let now = match command {
            Command::Expire(_) | Command::ForgetNewcomers(_) => self.clock.cautious_now(),
            _ => self.now(),
        };
        let proposal = Proposal {
            request,
            by: by.clone(),
            now,
            command,
        };
        let begun = Instant::now();
        let outcome = self.raft.propose(&proposal, deadline).await;
        if outcome.is_ok() {
            metrics::commit(begun.elapsed());
        }
        outcome
    }

    /// Waits for the cluster time, which a leader sends once it has heard a majority of voters.
    async fn until_ready_to_propose(&self, deadline: Instant) -> Result<(), ProposeError> {
        self.hear_own_clock();
        let until = deadline.min(Instant::now() + TIME_TIMEOUT);
        if timeout_at(until, self.clock.known()).await.is_err() {
            return Err(ProposeError::no_leader());
        }

        // A new cluster's first node answers calls, and may lead, before it has applied `Found`.
        if self.identity.is_founder() {
            let founded = self.wait_for(until, |state| state.cluster.is_some().then_some(()));
            founded.await.ok_or_else(ProposeError::no_leader)?;
        }
        Ok(())
    }

    /// Proposes a change on behalf of the cluster, in one attempt, and only if this node is the leader.
    pub async fn propose_leading(&self, command: Command) -> Result<Outcome, ProposeError> {
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: self.now(),
            command,
        };
        self.raft.propose_leading(&proposal).await
    }

    /// Reports a fact to the cluster. Retries until a leader accepts or refuses it, or the agent ends (`None`): the
    /// next agent finds the same fact again. A refusal means that the fact is already known or too late.
    pub async fn report(&self, command: Command) -> Option<Result<(), Rejection>> {
        loop {
            let deadline = Instant::now() + REPORT_TIMEOUT;
            let attempt = async {
                match self.propose(None, command.clone(), deadline).await {
                    Ok(outcome) => Some(outcome),
                    Err(error) => {
                        tracing::debug!(%error, "cannot send a report to the cluster yet");
                        sleep(REPORT_PAUSE).await;
                        None
                    }
                }
            };
            tokio::select! {
                () = self.cancel.cancelled() => return None,
                outcome = attempt => if let Some(outcome) = outcome {
                    if let Err(rejection) = &outcome {
                        tracing::debug!(%rejection, "the cluster refused a report");
                    }
                    return Some(outcome.map(|_| ()));
                }
            }
        }
    }

    /// Waits until `fits` returns a value for this node's state. `None` if the deadline passes first.
    pub async fn wait_for<T>(
        &self,
        deadline: Instant,
        mut fits: impl FnMut(&Arc<State>) -> Option<T>,
    ) -> Option<T> {
        let mut published = self.raft.published();
        let mut state = Arc::clone(&published.borrow_and_update().view);
        loop {
            if let Some(found) = fits(&state) {
                return Some(found);
            }
            state = next_state(&mut published, deadline).await?;
        }
    }

    /// Waits until this agent's state has been up to date. For a new agent, an operation may look open although it has
    /// progressed or ended in log entries that are not applied yet.
    pub async fn catch_up(&self) {
        tokio::select! {
            () = self.cancel.cancelled() => {}
            _ = self.caught_up.get_or_init(|| self.pass_read_barrier()) => {}
        }
    }

    async fn pass_read_barrier(&self) {
        while let Err(error) = self
            .raft
            .read_barrier(Instant::now() + CATCH_UP_TIMEOUT)
            .await
        {
            tracing::debug!(%error, "the state may be out of date; operations wait");
            sleep(CATCH_UP_PAUSE).await;
        }
    }

    /// The interval of a task that serves other nodes or high availability: `usual`, or [`IDLE_TICK`] if the cluster
    /// has neither.
    pub fn interval(&self, usual: Duration) -> Duration {
        let state = self.state();
        if state.nodes.len() == 1 && state.nodes_with_ha().is_empty() {
            IDLE_TICK
        } else {
            usual
        }
    }

    /// True once a read barrier has succeeded since the start of the agent.
    pub fn has_caught_up(&self) -> bool {
        self.caught_up.initialized()
    }
}

/// Waits for a newer state. `None` if the deadline passes first, or the consensus has ended.
async fn next_state(
    published: &mut watch::Receiver<Published>,
    deadline: Instant,
) -> Option<Arc<State>> {
    timeout_at(deadline, published.changed()).await.ok()?.ok()?;
    Some(Arc::clone(&published.borrow_and_update().view))
}
