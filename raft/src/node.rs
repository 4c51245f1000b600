//! A member of the cluster: runs the consensus over the replicated [`State`]. The agent proposes, reads and follows
//! changes through this module.
//!
//! The futures here are boxed. The body of an `async fn` is compiled in each crate that awaits it, and with it all of
//! openraft's generic code that it reaches.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use domain::{
    ClusterId, Command, NodeId, Outcome, Proposal, Published, State, apply,
    codec::{self, CodecError},
};
use futures::future::BoxFuture;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    consensus::{self, App, AppError, Member, Members, offline},
    log::{Identity, LogBackend},
};

pub use crate::consensus::{
    AWAY, BeginError, Caller, Config, DialError, Dialer, InitializeError, Leading, StartError,
    Status, Unavailable, offline::Position,
};

/// Shortest time between two checks of [`Handle::eventually`].
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The gRPC service that the other members call.
pub type Service = proto::peer::raft_service_server::RaftServiceServer<consensus::Service>;

/// Adapts the replicated state to the consensus: encodes and decodes proposals and outcomes.
#[derive(Debug, Default)]
struct Replicated(Arc<State>);

fn unreadable(error: CodecError) -> AppError {
    AppError(Box::new(error))
}

impl App for Replicated {
    type View = Arc<State>;

    fn is_readable(proposal: &[u8]) -> bool {
        codec::decode_proposal(proposal).is_ok()
    }

    fn apply(&mut self, proposal: &[u8]) -> Result<Vec<u8>, AppError> {
        let proposal = codec::decode_proposal(proposal).map_err(unreadable)?;
        let features = self.0.features.clone();

        // Clones the state only if readers still hold the previous version.
        let outcome = apply(Arc::make_mut(&mut self.0), &proposal);
        // A log can contain a feature that a newer agent of this node had reported.
        if self.0.features != features {
            codec::check_features(&self.0).map_err(unreadable)?;
        }
        Ok(codec::encode_outcome(&outcome))
    }

    fn view(&self) -> Arc<State> {
        Arc::clone(&self.0)
    }

    fn snapshot(view: &Arc<State>) -> Vec<u8> {
        codec::encode_state(view)
    }

    fn restore(snapshot: &[u8]) -> Result<Self, AppError> {
        codec::decode_state(snapshot)
            .map(|state| Self(Arc::new(state)))
            .map_err(unreadable)
    }

    fn members(&self) -> Members {
        let mut members = Members::new();
        for (id, node) in self.0.nodes.iter() {
            let member = Member {
                zone: node.zone().to_owned(),
                cannot_vote: !node.can_vote(),
            };
            members.insert(*id, member);
        }
        members
    }
}

/// A proposal without a known outcome.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The consensus returned no outcome.
    #[error(transparent)]
    Consensus(#[from] consensus::ProposeError),
    /// The leader's answer cannot be decoded: a newer version encoded it.
    #[error("the leader's answer cannot be read")]
    Answer(#[from] CodecError),
    /// The proposal was not sent, because it uses a feature that the cluster has not enabled.
    #[error(
        "this needs the feature {feature:?}, which the cluster has not enabled: {}",
        upgrade_blockers(nodes)
    )]
    Feature {
        feature: &'static str,
        /// The names of the nodes that hold it back.
        nodes: Vec<String>,
    },
}

/// Says which nodes keep the cluster from an upgrade. `nodes` are their names.
fn upgrade_blockers(nodes: &[String]) -> String {
    match nodes {
        [] => "the leader has yet to enable it".to_owned(),
        [node] => format!("node {node} holds it back"),
        nodes => format!("nodes {} hold it back", nodes.join(", ")),
    }
}

/// Encodes a proposal so that every member of the cluster can read and apply it.
fn encode(proposal: &Proposal, state: &State) -> Result<Vec<u8>, ProposeError> {
    // This node's state may be older than the leader's. That is safe, because features stay enabled.
    let (record, features) = codec::encode_proposal_with_features(proposal);
    let Some(feature) = features.into_iter().find(|one| !state.has_feature(one)) else {
        return Ok(record);
    };
    let nodes = state.nodes_without(feature).into_iter();
    let nodes = nodes.map(|node| node.name.clone()).collect();
    Err(ProposeError::Feature { feature, nodes })
}

impl ProposeError {
    /// The proposal was not sent, because this node knows of no leader.
    pub fn no_leader() -> Self {
        Self::Consensus(Unavailable::NoLeader.into())
    }

    /// Returns true if the deadline passed, and false if there was no leader or another error.
    pub fn is_deadline(&self) -> bool {
        matches!(
            self,
            Self::Consensus(consensus::ProposeError::Unavailable(Unavailable::Deadline))
        )
    }
}

/// A running member. Cheap to clone.
#[derive(Clone)]
pub struct Handle(consensus::Handle<Replicated>);

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Handle").field(&self.0.status()).finish()
    }
}

/// The content of a stopped member's folder.
pub type StoredMember = offline::StoredMember<Arc<State>>;

fn identity(node: NodeId, cluster: ClusterId) -> Identity {
    Identity {
        cluster_id: cluster.to_string(),
        node_id: node,
    }
}

/// Reads the folder of a stopped member. See [`offline::inspect`].
pub fn inspect(dir: &Path, node: NodeId, cluster: ClusterId) -> Result<StoredMember, StartError> {
    let stored = offline::inspect::<Replicated>(dir, &identity(node, cluster))?;
    Ok(StoredMember {
        app: stored.app.0,
        last: stored.last,
        committed: stored.committed,
        term: stored.term,
        voters: stored.voters,
        learners: stored.learners,
    })
}

/// Creates the folder of a new member that starts with `state` and is the only voter. See [`offline::begin`].
pub fn begin(
    dir: &Path,
    node: NodeId,
    cluster: ClusterId,
    after: Position,
    state: &State,
) -> Result<(), BeginError> {
    let state = codec::encode_state(state);
    offline::begin(dir, &identity(node, cluster), after, &state)
}

/// Returns the configuration of a member, with the timeouts and sizes for production. With `create` the node is new and
/// must not have a log; without `create` it must have one.
pub fn config(node: NodeId, cluster: ClusterId, dir: PathBuf, create: bool) -> Config {
    Config {
        create,
        ..Config::new(node, cluster.to_string(), dir)
    }
}

/// Starts a member. The other members must be able to reach its service, and `dialer` must reach theirs.
pub fn start(
    config: Config,
    dialer: Arc<dyn Dialer>,
) -> BoxFuture<'static, Result<Handle, StartError>> {
    Box::pin(async move { consensus::start(config, dialer).await.map(Handle) })
}

/// Like [`start`], with the log in `backend`.
pub async fn start_on(
    config: Config,
    dialer: Arc<dyn Dialer>,
    backend: impl LogBackend,
) -> Result<Handle, StartError> {
    let started = consensus::start_on(config, dialer, move |_, _| Ok(backend));
    started.await.map(Handle)
}

impl Handle {
    /// Proposes a command through the leader, on whichever node it is. Returns the outcome when this node has applied
    /// the command.
    ///
    /// Repeats the attempt until the deadline, or until there has been no majority for 2 seconds. The command may
    /// therefore be applied twice, so a proposal without a request id must be idempotent.
    ///
    /// A proposal that uses a feature fails if a node holds the feature back. In an old state, all commands but
    /// `Migrate` wait for the migration, because the old rules must not apply them.
    pub fn propose<'a>(
        &'a self,
        proposal: &'a Proposal,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Outcome, ProposeError>> {
        Box::pin(async move {
            if !matches!(proposal.command, Command::Migrate(_)) {
                let migrated = timeout_at(deadline, self.migrated()).await;
                migrated.map_err(|_| ProposeError::Consensus(Unavailable::Deadline.into()))?;
            }

            let mut record = encode(proposal, &self.state());
            if record.is_err() {
                // The feature may be enabled in an entry that this node has yet to apply.
                let barrier = self.read_barrier(deadline).await;
                barrier.map_err(|error| ProposeError::Consensus(error.into()))?;
                record = encode(proposal, &self.state());
            }

            let proposed = self.0.propose(record?, deadline).await?;
            Ok(codec::decode_outcome(&proposed.outcome)?)
        })
    }

    /// Proposes a command once, if this node is the leader. If the leadership ends during the call, the outcome is
    /// unknown.
    pub fn propose_leading<'a>(
        &'a self,
        proposal: &'a Proposal,
    ) -> BoxFuture<'a, Result<Outcome, ProposeError>> {
        Box::pin(async move {
            let record = encode(proposal, &self.state())?;
            let proposed = self.0.propose_leading(record).await?;
            Ok(codec::decode_outcome(&proposed.outcome)?)
        })
    }

    /// Waits until the state [needs no migration](State::needs_migration).
    pub async fn migrated(&self) {
        self.eventually(|state| !state.needs_migration()).await;
    }

    /// Returns the state as this node has applied it.
    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.0.view().borrow().view)
    }

    /// Replaces the state before the next entry is applied, without a record in the log. Only for the simulation, which
    /// gives all members one large state at the same index.
    pub fn substitute(&self, state: Arc<State>) {
        *self.0.substitute.lock() = Some(Replicated(state));
    }

    /// Confirms with a majority that this node is the leader. Returns `None` if it is not, or if the majority does not
    /// answer in time.
    pub fn confirm_leading(&self) -> BoxFuture<'_, Option<Leading>> {
        Box::pin(self.0.confirm_leading())
    }

    /// Waits until this node's state includes everything that any node had acknowledged before the call.
    pub fn read_barrier(&self, deadline: Instant) -> BoxFuture<'_, Result<u64, Unavailable>> {
        Box::pin(self.0.read_barrier(deadline))
    }

    /// Watches the state, which is published after each applied batch.
    pub fn published(&self) -> watch::Receiver<Published> {
        self.0.view()
    }

    /// Waits for a condition that is rare and not urgent. A burst of entries wakes the caller only every 50 ms.
    pub async fn eventually(&self, is_met: impl FnMut(&Arc<State>) -> bool) {
        eventually(self.published(), is_met).await;
    }

    /// Returns the status of the consensus, as this node sees it.
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Makes this leader silent for a moment, so that the other voters elect another. Returns false, and does nothing,
    /// if that was tried recently in this term.
    pub fn step_aside(&self) -> bool {
        self.0.step_aside()
    }

    /// Returns when `node` last answered a call of this member. A leader calls all members several times a second.
    pub fn answered_at(&self, node: NodeId) -> Option<Instant> {
        self.0.answered_at(node)
    }

    /// Makes this node the first member of a new cluster. Does nothing if the node already belongs to a cluster.
    pub fn initialize(&self) -> BoxFuture<'_, Result<(), InitializeError>> {
        Box::pin(self.0.initialize())
    }

    /// Waits until this node (`node`) was removed from the cluster and can stop: the state no longer contains it, and
    /// the Raft membership no longer includes it.
    pub fn removed(&self, node: NodeId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.eventually(|state| state.was_removed(node)).await;
            self.0.let_go().await;
        })
    }

    /// Reconnects to all peers after this node's certificate changed.
    pub fn redial(&self) {
        self.0.redial();
    }

    /// Returns the service that the other members call.
    pub fn service(&self) -> Service {
        self.0.service()
    }

    /// Waits until the consensus fails, and returns the reason. The process must then end.
    pub fn failed(&self) -> BoxFuture<'_, String> {
        Box::pin(async move {
            let mut fatal = self.0.fatal();
            match fatal.wait_for(Option::is_some).await {
                Ok(reason) => reason.as_deref().unwrap_or("unknown").to_owned(),
                Err(_) => "the consensus ended".to_owned(),
            }
        })
    }

    /// Stops the member. Returns when its tasks have ended and the log is closed.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.shutdown())
    }
}

async fn eventually(
    mut published: watch::Receiver<Published>,
    mut is_met: impl FnMut(&Arc<State>) -> bool,
) {
    let mut had_news = false;
    loop {
        // The channel's lock must be free during the check. If the check read the state again, it would wait behind the
        // next publication, which waits for this reader.
        let state = Arc::clone(&published.borrow_and_update().view);
        if is_met(&state) {
            return;
        }

        if had_news {
            sleep(CHECK_INTERVAL).await;
        }
        if published.changed().await.is_err() {
            return std::future::pending().await;
        }
        had_news = true;
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use super::*;

    #[tokio::test]
    async fn a_check_does_not_hold_up_the_next_state() {
        let (sender, published) = watch::channel(Published {
            index: 0,
            view: Arc::new(State::new()),
        });
        let publish_meanwhile = |_: &Arc<State>| {
            let sender = sender.clone();
            let (report, done) = mpsc::channel();
            thread::spawn(move || {
                sender.send_modify(|published| published.index += 1);
                report.send(())
            });
            done.recv_timeout(Duration::from_secs(30))
                .expect("the publication waits for the check");
            true
        };
        eventually(published, publish_meanwhile).await;
    }
}
