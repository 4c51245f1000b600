//! The other nodes: their addresses, and channels to them. Nodes are addressed by number. The address comes from the
//! replicated state or, before there is one, from the members that were known when this node joined.

use std::{
    collections::BTreeMap,
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use client::failure::{Failure, reason_of};
use domain::{NodeId, Published, State};
use os::sizing::Sizing;
use parking_lot::Mutex;
use proto::{
    peer::{
        peer_service_client::PeerServiceClient, store_node_service_client::StoreNodeServiceClient,
        volume_node_service_client::VolumeNodeServiceClient,
    },
    v1::Reason,
};
use raft::node::{DialError, Dialer};
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, timeout},
};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::Interceptor,
    transport::Channel,
};
use trust::{
    identity::Identity,
    tls::connect::{ConnectError, STREAMS, WINDOWS, Windows},
};

use super::network::Network;

/// Metadata key of calls between nodes: the caller's incarnation of the cluster, see [`Identity::incarnation`].
pub const INCARNATION: &str = "forkypig-incarnation";

/// Adds the incarnation to each call.
#[derive(Debug, Clone)]
pub struct SayIncarnation(MetadataValue<Ascii>);

impl Interceptor for SayIncarnation {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(INCARNATION, self.0.clone());
        Ok(request)
    }
}

/// A client for calls between nodes other than the consensus.
pub type PeerClient = PeerServiceClient;

/// Reason why a node cannot be called.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// This node knows of no member with this number.
    #[error("no node has the number {0}")]
    Unknown(NodeId),
}

/// Channels to the other nodes. A channel is created on first use, and again after the node's address changes.
pub struct Peers {
    network: Box<dyn Network>,
    /// The threads for connections that carry much data.
    transfers: Handle,
    /// Counts the clients for files, which use their node's connections in rotation.
    file_clients: AtomicUsize,
    incarnation: SayIncarnation,
    members: BTreeMap<NodeId, String>,
    published: OnceLock<watch::Receiver<Published>>,
    /// The last address used for each node.
    last: Mutex<BTreeMap<NodeId, String>>,
    /// Nodes whose address differs from the replicated state.
    moved: Mutex<BTreeMap<NodeId, Moved>>,
    channels: Mutex<BTreeMap<(NodeId, Purpose), (String, Channel)>>,
    /// The node that reported that this node was removed, if any.
    removed: watch::Sender<Option<NodeId>>,
    /// Refusals because this node's certificate is from an authority that was replaced.
    outdated: Mutex<Option<Outdated>>,
}

/// A node whose address differs from the recorded one.
#[derive(Debug, Clone)]
struct Moved {
    /// The current address.
    to: String,
    /// The recorded address at that time. If the record changes, the record is newer and this entry no longer counts.
    from: Option<String>,
}

/// Calls that were refused because of this node's certificate.
#[derive(Debug, Clone, Copy)]
struct Outdated {
    /// The node that refused last.
    by: NodeId,
    /// Time of the first refusal; `last` is the time of the last.
    since: Instant,
    last: Instant,
    is_logged: bool,
}

/// Refusals must last this long before this node reports its certificate as outdated. Before that, the connection may
/// just be older than the certificate, so it is closed and opened again.
const DOUBT: Duration = Duration::from_secs(3);
/// Without a refusal for this long, the problem counts as over.
const CALM: Duration = Duration::from_secs(10);

/// The purpose of a connection. Each purpose has its own connection, so that stalled streams cannot block calls that
/// keep the cluster together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    /// Short calls.
    Calls,
    /// Streams for users' requests.
    Streams,
    /// File transfers, which may take all bandwidth. Has the number of the connection.
    Files(usize),
    /// The connections of guests to volumes.
    Volumes,
}

/// A guest's read-ahead must fit into the window of its connection to a volume.
const VOLUME_WINDOWS: Windows = Windows {
    stream: 1 << 20,
    connection: i32::MAX as u32,
};

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers")
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}

impl Peers {
    /// `identity` holds the members known when this node joined. Connections that carry much data run on `transfers`.
    #[allow(clippy::expect_used)] // A ULID is always valid metadata.
    pub fn new(network: Box<dyn Network>, identity: &Identity, transfers: Handle) -> Self {
        let incarnation = identity.incarnation.to_string();
        let incarnation = incarnation.parse().expect("a ULID is letters and digits");
        let members = identity
            .members
            .iter()
            .map(|member| (member.id, member.address.clone()))
            .collect();
        Self {
            network,
            transfers,
            file_clients: AtomicUsize::new(0),
            incarnation: SayIncarnation(incarnation),
            members,
            published: OnceLock::new(),
            last: Mutex::default(),
            moved: Mutex::default(),
            channels: Mutex::default(),
            removed: watch::Sender::new(None),
            outdated: Mutex::default(),
        }
    }

    /// Takes addresses from the replicated state from now on.
    pub fn follow(&self, published: watch::Receiver<Published>) {
        // This is called once, after the start of the consensus, so `set` cannot fail.
        let _first = self.published.set(published);
    }

    /// The numbers of all other nodes that this node knows of.
    pub fn others(&self, own: NodeId) -> Vec<NodeId> {
        let replicated = self.published.get().map(|published| {
            let state = &published.borrow().view;
            state.nodes.keys().copied().collect::<Vec<_>>()
        });
        let known = replicated.filter(|nodes| !nodes.is_empty());
        let mut nodes = known.unwrap_or_else(|| self.members.keys().copied().collect());
        nodes.retain(|node| *node != own);
        nodes
    }

    /// Examines a refusal from the node `by`, which has proved its identity: this node may have been removed from the
    /// cluster, or its certificate may be outdated.
    pub fn note_refusal(&self, by: NodeId, status: &Status) {
        match reason_of(status) {
            Reason::NodeRemoved => {
                self.removed.send_replace(Some(by));
            }
            Reason::AuthorityReplaced => self.note_outdated(by, status),
            // A node that the cluster does not know gets no state, so only its log can say why.
            _ if status.code() == tonic::Code::PermissionDenied => {
                static LOGGED: std::sync::Once = std::sync::Once::new();
                LOGGED.call_once(|| {
                    tracing::warn!("node {by} refuses this node: {}", status.message())
                });
            }
            _ => {}
        }
    }

    fn note_outdated(&self, by: NodeId, status: &Status) {
        let now = Instant::now();
        let mut outdated = self.outdated.lock();
        let before = outdated.filter(|before| before.last.elapsed() < CALM);
        let mut refused = Outdated {
            by,
            since: before.map_or(now, |before| before.since),
            last: now,
            is_logged: before.is_some_and(|before| before.is_logged),
        };
        if !refused.is_logged && refused.since.elapsed() >= DOUBT {
            refused.is_logged = true;
            tracing::error!(by, "{}", Failure::from(status.clone()).message());
        }
        *outdated = Some(refused);
        drop(outdated);
        self.redial();
    }

    /// The node that refuses this node's certificate, while such refusals last. `None` if there are none.
    pub fn outdated(&self) -> Option<NodeId> {
        let refused = *self.outdated.lock();
        let refused = refused.filter(|one| one.is_logged && one.last.elapsed() < CALM);
        refused.map(|one| one.by)
    }

    /// Drops all channels. The next call to each node opens a new connection.
    pub fn redial(&self) {
        let mut channels = self.channels.lock();
        channels.clear();
    }

    /// Makes the next short call to `node` open a new connection. Calls in flight continue.
    pub fn redial_calls(&self, node: NodeId) {
        self.channels.lock().remove(&(node, Purpose::Calls));
    }

    /// Drops the channels to nodes that have left the cluster.
    pub fn forget_removed(&self, state: &State) {
        self.channels
            .lock()
            .retain(|(node, _), _| !state.was_removed(*node));
        self.moved
            .lock()
            .retain(|node, _| !state.was_removed(*node));
    }

    /// Reports the node that said that this node was removed. `None` until one does.
    pub fn removed(&self) -> watch::Receiver<Option<NodeId>> {
        self.removed.subscribe()
    }

    /// Records the current address of `node`. The replicated state may not have it yet, and may never get it: the other
    /// nodes must find a moved leader before it can commit its new address.
    pub fn moved(&self, node: NodeId, to: &str) {
        let known = self.known_address(node);
        let mut moved = self.moved.lock();
        if known.as_deref() == Some(to) {
            moved.remove(&node);
        } else if moved.get(&node).is_none_or(|moved| moved.to != to) {
            tracing::info!(node, address = to, "a node has a new address");
            let to = to.to_owned();
            moved.insert(node, Moved { to, from: known });
        }
    }

    /// Nodes whose current address is not in the replicated state yet.
    pub fn unnoted(&self) -> Vec<NodeId> {
        let mut moved = self.moved.lock().clone();
        moved.retain(|node, moved| moved.from == self.known_address(*node));
        moved.into_keys().collect()
    }

    /// A node's address in the replicated state, or else from when this node joined.
    fn known_address(&self, node: NodeId) -> Option<String> {
        let replicated = self.published.get().and_then(|published| {
            let state = &published.borrow().view;
            state.nodes.get(&node).map(|node| node.address.clone())
        });
        replicated.or_else(|| self.members.get(&node).cloned())
    }

    /// The address at which this node calls `node`.
    pub fn address(&self, node: NodeId) -> Option<String> {
        let known = self.known_address(node);
        let moved = self
            .moved
            .lock()
            .get(&node)
            .filter(|moved| moved.from == known)
            .map(|moved| moved.to.clone());
        let mut last = self.last.lock();
        match moved.or(known) {
            Some(address) => {
                last.insert(node, address.clone());
                Some(address)
            }
            // A removed node keeps its last address: the consensus may still need to reach it.
            None => last.get(&node).cloned(),
        }
    }

    /// Returns a channel to a node. It connects on first use.
    pub fn channel(&self, node: NodeId) -> Result<Channel, PeerError> {
        self.channel_for(node, Purpose::Calls)
    }

    fn channel_for(&self, node: NodeId, purpose: Purpose) -> Result<Channel, PeerError> {
        let address = self.address(node).ok_or(PeerError::Unknown(node))?;
        let mut channels = self.channels.lock();
        if let Some((known, channel)) = channels.get(&(node, purpose))
            && *known == address
        {
            return Ok(channel.clone());
        }

        let made = match purpose {
            Purpose::Calls => self.network.channel(node, address.clone()),
            Purpose::Files(_) => self.bulk_channel(node, address.clone(), WINDOWS),
            Purpose::Streams => self.bulk_channel(node, address.clone(), STREAMS),
            Purpose::Volumes => self.bulk_channel(node, address.clone(), VOLUME_WINDOWS),
        };
        channels.insert((node, purpose), (address, made.clone()));
        Ok(made)
    }

    /// Creates a channel whose data passes no thread of the consensus, on either node.
    fn bulk_channel(&self, node: NodeId, address: String, windows: Windows) -> Channel {
        let _on_transfer_threads = self.transfers.enter();
        self.network.bulk_channel(node, address, windows)
    }

    fn file_channel(&self, node: NodeId) -> Result<Channel, PeerError> {
        let number = self.file_clients.fetch_add(1, Ordering::Relaxed);
        self.channel_for(
            node,
            Purpose::Files(number % Sizing::here().file_connections),
        )
    }

    /// The threads for work that moves much data between nodes.
    pub fn transfer_threads(&self) -> &Handle {
        &self.transfers
    }

    /// Connects to `address`, and checks that `node` answers there.
    ///
    /// # Errors
    ///
    /// Nothing answers at the address, or another node does.
    pub async fn find_at(&self, node: NodeId, address: &str) -> Result<(), ConnectError> {
        self.network.probe(node, address.to_owned()).await
    }

    /// True if `node` proves its identity on a new connection within the time `within`.
    pub async fn is_there(&self, node: NodeId, within: Duration) -> bool {
        let Some(address) = self.address(node) else {
            return false;
        };
        let probe = self.network.probe(node, address);
        matches!(timeout(within, probe).await, Ok(Ok(())))
    }

    /// Returns a client for streams of users' requests.
    pub fn stream_client(&self, node: NodeId) -> Result<PeerClient, PeerError> {
        Ok(self.client_over(self.channel_for(node, Purpose::Streams)?))
    }

    /// Returns a client for file transfers.
    pub fn file_client(&self, node: NodeId) -> Result<PeerClient, PeerError> {
        Ok(self.client_over(self.file_channel(node)?))
    }

    /// Returns a client for questions about the node's access to the bucket.
    pub fn store_client(&self, node: NodeId) -> Result<StoreNodeServiceClient, PeerError> {
        Ok(StoreNodeServiceClient::with_interceptor(
            self.channel(node)?,
            self.incarnation.clone(),
        ))
    }

    /// Returns a client for the node's volumes.
    pub fn volume_client(&self, node: NodeId) -> Result<VolumeNodeServiceClient, PeerError> {
        let channel = self.channel_for(node, Purpose::Volumes)?;
        Ok(VolumeNodeServiceClient::with_interceptor(
            channel,
            self.incarnation.clone(),
        ))
    }

    /// Returns a client for moving a volume to the node.
    pub fn volume_transfer_client(
        &self,
        node: NodeId,
    ) -> Result<VolumeNodeServiceClient, PeerError> {
        let channel = self.file_channel(node)?;
        Ok(VolumeNodeServiceClient::with_interceptor(
            channel,
            self.incarnation.clone(),
        ))
    }

    fn client_over(&self, channel: Channel) -> PeerClient {
        PeerServiceClient::with_interceptor(channel, self.incarnation.clone())
    }

    /// Returns a client for short calls between nodes.
    pub async fn client(&self, node: NodeId) -> Result<PeerClient, PeerError> {
        Ok(self
            .client_over(self.channel(node)?)
            .max_decoding_message_size(8 << 20))
    }
}

#[async_trait]
impl Dialer for Peers {
    // Returns a new connection each time. The consensus asks for one when its current connection is silent: after a
    // link failure, the kernel may wait seconds before it retransmits, even if the link is long back.
    async fn channel(&self, node: NodeId) -> Result<Channel, DialError> {
        let address = self.address(node).ok_or_else(|| DialError {
            node,
            source: Box::new(PeerError::Unknown(node)),
        })?;
        Ok(self.network.channel(node, address))
    }

    fn refused(&self, node: NodeId, status: &Status) {
        self.note_refusal(node, status);
    }
}
