//! Connects clients to the server of any volume, on this node or through another agent.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use common::tasks::TaskTracker;
use domain::{NodeId, State, Volume, VolumeId, VolumeLocation};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use proto::peer::{CheckHostFolderRequest, ConnectVolumeRequest, VolumeClient};
use tokio::{net::UnixStream, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{
    access::{Client, find},
    errors::VolumeError,
    relay::{self, Incoming},
    servers::Servers,
};

/// Time limit for the answer of one node.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Most nodes that one attempt asks for a shared volume.
const MAX_ROUTES: usize = 3;

/// A connection that speaks `guest::volume`. It ends when the server or an agent does, when the volume moves, and when a
/// guest's permission changes. The client then connects again.
pub type Connection = UnixStream;

/// The volumes of the cluster, as this node reaches them.
#[derive(Debug)]
pub struct Volumes {
    pub servers: Arc<Servers>,
    pub cancel: CancellationToken,
    pub tasks: TaskTracker,
}

impl Volumes {
    /// Makes one attempt to connect a client of this node. Repeat it if the error [is temporary](VolumeError::is_temporary).
    pub async fn connect(&self, id: VolumeId, client: Client) -> Result<Connection, VolumeError> {
        let cluster = &self.servers.cluster;
        let state = if cluster.has_caught_up() {
            cluster.state()
        } else {
            self.servers.latest_state().await?
        };
        // A guest that repeats a refused request must cause no work on other nodes.
        client.access(&state, id, cluster.here(), cluster.now())?;

        let volume = find(&state, id)?;
        let mut failure = VolumeError::NoSharedFolder;
        for node in self.routes(&state, &volume) {
            match self.connect_through(node, id, client).await {
                Ok(connection) => return Ok(connection),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// The nodes that may serve a volume, the best one first.
    fn routes(&self, state: &State, volume: &Volume) -> Vec<NodeId> {
        let VolumeLocation::Shared { folder } = volume.location else {
            return Vec::from_iter(volume.node());
        };

        let cluster = &self.servers.cluster;
        let online = cluster.heartbeats.online().unwrap_or_default();
        let mut nodes = Vec::from_iter(
            state
                .nodes
                .values()
                .filter(|node| node.shared_folder == Some(folder)),
        );
        nodes.sort_by_key(|node| {
            (
                node.id != cluster.here(),
                !online.contains(&node.id),
                node.drain.is_some(),
            )
        });
        nodes.iter().take(MAX_ROUTES).map(|node| node.id).collect()
    }

    async fn connect_through(
        &self,
        node: NodeId,
        id: VolumeId,
        client: Client,
    ) -> Result<Connection, VolumeError> {
        let cluster = &self.servers.cluster;
        if node == cluster.here() {
            return timeout(TIMEOUT, self.servers.connect(id, client, node)).await?;
        }

        let (connection, relayed) = UnixStream::pair()?;
        let (reader, mut writer) = relayed.into_split();
        let closed = self.cancel.child_token();
        let first = ConnectVolumeRequest {
            client: Some(describe(id, client)),
            data: Bytes::new(),
        };
        let rest = relay::outgoing(reader, closed.clone())
            .map(|data| ConnectVolumeRequest { client: None, data });

        let mut peer = cluster.peers.volume_client(node)?;
        let answer = timeout(
            TIMEOUT,
            peer.connect_volume(stream::iter([first]).chain(rest)),
        )
        .await?;
        let replies =
            answer.map_err(|status| VolumeError::of_call(&cluster.state(), node, status))?;
        let replies = replies.into_inner().map_ok(|reply| reply.data).boxed();

        self.tasks.spawn(async move {
            if let Some(Err(error)) = closed
                .run_until_cancelled(relay::deliver(replies, &mut writer))
                .await
            {
                tracing::debug!(volume = %id, node, %error, "a connection to a volume has broken");
            }
            closed.cancel();
        });
        Ok(connection)
    }

    /// Serves a client of the node `from`. Returns the server's bytes.
    pub async fn accept(
        &self,
        from: NodeId,
        id: VolumeId,
        client: Client,
        requests: Incoming,
    ) -> Result<BoxStream<'static, Bytes>, VolumeError> {
        let connection = timeout(TIMEOUT, self.servers.connect(id, client, from)).await??;
        let (reader, mut writer) = connection.into_split();
        let closed = self.cancel.child_token();
        let replies = relay::outgoing(reader, closed.clone());

        let cluster = Arc::clone(&self.servers.cluster);
        self.tasks.spawn(async move {
            tokio::select! {
                // The server answers what it has received, and then ends the replies.
                _ended = relay::deliver(requests, &mut writer) => {}
                () = relay::until_away(&cluster, from) => closed.cancel(),
                () = closed.cancelled() => {}
            }
        });
        Ok(replies)
    }

    /// Checks that a folder of a node's host can be offered as a volume.
    pub async fn check_host_folder(
        &self,
        node: NodeId,
        path: &str,
        is_read_only: bool,
    ) -> Result<(), VolumeError> {
        let cluster = &self.servers.cluster;
        if node == cluster.here() {
            let check = self.servers.folders.check_host_folder(path, is_read_only);
            return timeout(TIMEOUT, check).await?;
        }

        let mut peer = cluster.peers.volume_client(node)?;
        let answer = peer
            .check_host_folder(CheckHostFolderRequest {
                path: path.to_owned(),
                read_only: is_read_only,
            })
            .await;
        answer
            .map(drop)
            .map_err(|status| VolumeError::of_call(&cluster.state(), node, status))
    }
}

fn describe(volume: VolumeId, client: Client) -> VolumeClient {
    let volume = volume.to_string();
    match client {
        Client::Vm { id, incarnation } => VolumeClient {
            volume,
            vm: Some(id.to_string()),
            incarnation,
            read_only: false,
        },
        Client::Api { read_only } => VolumeClient {
            volume,
            vm: None,
            incarnation: 0,
            read_only,
        },
    }
}
