//! Calls to other members. Connections are created when needed and kept while the member answers. If it does not, the
//! [`Dialer`] creates a new connection, because the node may have a new address.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::{Mutex, MutexGuard};
use proto::peer::{RaftMessage, raft_service_client::RaftServiceClient};
use tokio::time::{Instant, timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Response, Status, transport::Channel};

use super::wire::MESSAGE_LIMIT;

/// Time limit for creating a connection.
const DIAL_LIMIT: Duration = Duration::from_secs(5);

/// A connection without any answer for this time is replaced.
const SILENCE_LIMIT: Duration = Duration::from_secs(2);

/// A member counts as waiting for commits for this long after it has forwarded a proposal.
const PROPOSING: Duration = Duration::from_millis(100);

/// A leader that steps aside sends nothing for this time, which is enough for several elections.
const ASIDE: Duration = Duration::from_secs(3);

/// If no other leader was elected, the leader works for this long before it steps aside again.
const ASIDE_INTERVAL: Duration = Duration::from_secs(30);

/// Creates connections to other nodes. Implemented by the agent, which knows their addresses and certificates.
#[async_trait]
pub trait Dialer: Send + Sync + 'static {
    /// Returns a connection to a node, which need not be established yet. Called again when a connection has become
    /// silent.
    async fn channel(&self, node: u64) -> Result<Channel, DialError>;

    /// Reports that a node refused a call, and with which status.
    fn refused(&self, node: u64, status: &Status) {
        let _of_no_interest = (node, status);
    }
}

/// No connection to a node could be created.
#[derive(Debug, thiserror::Error)]
#[error("node {node} cannot be dialled")]
pub struct DialError {
    /// Id of the node.
    pub node: u64,
    /// Cause of the failure.
    #[source]
    pub source: Box<dyn Error + Send + Sync>,
}

/// A call to another member failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    /// There is no connection, so nothing was sent.
    #[error("{0}")]
    Dial(Arc<str>),
    /// Nothing was sent, so that another leader is elected.
    #[error("this leader has stepped aside")]
    Aside,
    /// Nothing was sent, so that another leader is elected.
    #[error("the disk of this leader has stalled")]
    Stalled,
    #[error("node {node}'s response does not fit the request")]
    Mismatch { node: u64 },
    /// The time limit was exceeded.
    #[error("node {node} did not answer within {limit:?}")]
    Timeout { node: u64, limit: Duration },
    /// The node or the connection refused the call.
    #[error("node {node} answered {}: {}", status.code(), status.message())]
    Status { node: u64, status: Box<Status> },
    #[error("node {node}'s response cannot be decoded: {source}")]
    Answer {
        node: u64,
        source: domain::codec::CodecError,
    },
}

pub(super) type Client = RaftServiceClient;

/// A pending connection, shared by several calls. It continues when a call gives up.
type Dial = Shared<BoxFuture<'static, Result<Channel, Arc<str>>>>;

#[derive(Default)]
struct Peer {
    dial: Option<Dial>,
    /// Time of the first call since the last answer.
    asked: Option<Instant>,
    answered: Option<Instant>,
    /// When the node last forwarded a proposal to this one.
    proposed: Option<Instant>,
    /// True if a warning was logged that the node cannot be reached.
    reported: bool,
}

/// The other members.
pub(super) struct Peers {
    cluster_id: String,
    dialer: Arc<dyn Dialer>,
    tasks: TaskTracker,
    stop: CancellationToken,
    peers: Mutex<BTreeMap<u64, Peer>>,
    /// The term in which this node last stepped aside as the leader, and when.
    aside: Mutex<Option<(u64, Instant)>>,
    /// The members without a vote.
    pub(super) learners: Mutex<BTreeSet<u64>>,
}

impl Peers {
    pub(super) fn new(
        cluster_id: String,
        dialer: Arc<dyn Dialer>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self {
            cluster_id,
            dialer,
            tasks,
            stop,
            learners: Mutex::default(),
            aside: Mutex::default(),
            peers: Mutex::default(),
        }
    }

    pub(super) fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Creates a message with an encoded payload for a node.
    pub(super) fn message(&self, target: u64, payload: Vec<u8>) -> RaftMessage {
        RaftMessage {
            cluster_id: self.cluster_id.clone(),
            target,
            payload: Bytes::from(payload),
        }
    }

    /// Calls a node.
    pub(super) async fn call<T, F, Fut>(
        &self,
        node: u64,
        limit: Duration,
        call: F,
    ) -> Result<T, CallError>
    where
        F: FnOnce(Client) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let work = async {
            let channel = self.channel(node).await.map_err(CallError::Dial)?;
            let client = RaftServiceClient::new(channel)
                .max_decoding_message_size(MESSAGE_LIMIT)
                .max_encoding_message_size(MESSAGE_LIMIT);
            match call(client).await {
                Ok(response) => {
                    self.answered(node);
                    Ok(response.into_inner())
                }
                Err(status) => {
                    self.dialer.refused(node, &status);
                    self.refused(node, &status);
                    Err(CallError::Status {
                        node,
                        status: Box::new(status),
                    })
                }
            }
        };
        let result = match timeout(limit, work).await {
            Ok(result) => result,
            Err(_) => Err(CallError::Timeout { node, limit }),
        };
        if let Err(error) = &result {
            self.report(node, error);
        }
        result
    }

    /// Calls a node with an encoded payload and decodes its response.
    pub(super) async fn exchange<T, F, Fut>(
        &self,
        node: u64,
        limit: Duration,
        payload: Vec<u8>,
        call: F,
    ) -> Result<T, CallError>
    where
        T: serde::de::DeserializeOwned,
        F: FnOnce(Client, RaftMessage) -> Fut,
        Fut: Future<Output = Result<Response<RaftMessage>, Status>>,
    {
        let message = self.message(node, payload);
        let answer = self
            .call(node, limit, |client| call(client, message))
            .await?;
        domain::codec::decode(&answer.payload, domain::codec::NETWORK_LIMIT)
            .map_err(|source| CallError::Answer { node, source })
    }

    /// Returns the time of a node's last answer.
    pub(super) fn answered_at(&self, node: u64) -> Option<Instant> {
        self.lock().get(&node).and_then(|peer| peer.answered)
    }

    /// See [`super::Handle::step_aside`].
    pub(super) fn step_aside(&self, term: u64) -> bool {
        let mut aside = self.aside.lock();
        let is_due = aside.is_none_or(|(then, at)| then != term || at.elapsed() >= ASIDE_INTERVAL);
        if is_due {
            *aside = Some((term, Instant::now()));
        }
        is_due
    }

    /// True while this node must send nothing as the leader of `term`.
    pub(super) fn stands_aside(&self, term: u64) -> bool {
        self.aside
            .lock()
            .is_some_and(|(then, at)| then == term && at.elapsed() < ASIDE)
    }

    pub(super) fn note_proposal(&self, node: u64) {
        self.lock().entry(node).or_default().proposed = Some(Instant::now());
    }

    /// True if a client of the node probably waits until the node has applied an entry.
    pub(super) fn awaits_commits(&self, node: u64) -> bool {
        let proposed = self.lock().get(&node).and_then(|peer| peer.proposed);
        proposed.is_some_and(|at| at.elapsed() < PROPOSING)
    }

    /// Runs a call in the background, until this member stops.
    pub(super) fn spawn(&self, call: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .spawn(self.stop.clone().run_until_cancelled_owned(call));
    }

    async fn channel(&self, node: u64) -> Result<Channel, Arc<str>> {
        let dial = {
            let mut peers = self.lock();
            let peer = peers.entry(node).or_default();
            let asked = *peer.asked.get_or_insert_with(Instant::now);
            if asked.elapsed() > SILENCE_LIMIT {
                peer.asked = Some(Instant::now());
                peer.dial = None;
            }
            peer.dial.get_or_insert_with(|| self.dial(node)).clone()
        };
        let dialled = dial.clone().await;
        if dialled.is_err() {
            self.forget(node, &dial);
        }
        dialled
    }

    /// Creates the connection in a separate task. Heartbeats have short timeouts and would otherwise cancel it each
    /// time.
    fn dial(&self, node: u64) -> Dial {
        let dialer = Arc::clone(&self.dialer);
        let stop = self.stop.clone();
        let task = self.tasks.spawn(async move {
            let dialled = tokio::select! {
                () = stop.cancelled() => return Err("the node is stopping".into()),
                dialled = timeout(DIAL_LIMIT, dialer.channel(node)) => dialled,
            };
            match dialled {
                Ok(Ok(channel)) => Ok(channel),
                Ok(Err(error)) => Err(format!("{error}: {}", error.source).into()),
                Err(_) => {
                    Err(format!("node {node} could not be connected within {DIAL_LIMIT:?}").into())
                }
            }
        });
        task.map(|result| result.unwrap_or_else(|e| Err(e.to_string().into())))
            .boxed()
            .shared()
    }

    /// Closes the connections to all peers after this node's certificate changed. They are opened again when needed.
    /// Calls in progress continue.
    pub(super) fn redial(&self) {
        for peer in self.lock().values_mut() {
            peer.dial = None;
        }
    }

    fn forget(&self, node: u64, dial: &Dial) {
        if let Some(peer) = self.lock().get_mut(&node)
            && peer.dial.as_ref().is_some_and(|there| there.ptr_eq(dial))
        {
            peer.dial = None;
        }
    }

    fn answered(&self, node: u64) {
        if let Some(peer) = self.lock().get_mut(&node) {
            peer.answered = Some(Instant::now());
            peer.asked = None;
            if std::mem::take(&mut peer.reported) {
                tracing::info!(node, "another member can be reached again");
            }
        }
    }

    /// Logs a warning when a node has not answered for some time. Logs it only once, although openraft reports an error
    /// at every heartbeat.
    fn report(&self, node: u64, error: &CallError) {
        if let Some(peer) = self.lock().get_mut(&node)
            && !peer.reported
            && peer.answered.is_none_or(|at| at.elapsed() > SILENCE_LIMIT)
            && !self.stop.is_cancelled()
        {
            peer.reported = true;
            tracing::warn!(node, %error, "another member cannot be reached");
        }
    }

    fn refused(&self, node: u64, status: &Status) {
        // The node is gone, another node has its address, or this connection uses a certificate that is no longer
        // valid.
        if matches!(
            status.code(),
            tonic::Code::Unavailable
                | tonic::Code::FailedPrecondition
                | tonic::Code::Unknown
                | tonic::Code::Unauthenticated
        ) && let Some(peer) = self.lock().get_mut(&node)
        {
            peer.dial = None;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Peer>> {
        self.peers.lock()
    }
}
