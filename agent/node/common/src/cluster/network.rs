//! The network between nodes. [`Peers`](super::peers::Peers) knows their addresses, and keeps the channels.

use std::sync::Arc;

use async_trait::async_trait;
use domain::NodeId;
use rustls::ClientConfig;
use tonic::transport::Channel;
use trust::tls::{
    client::for_bulk,
    connect::{self, ConnectError, Target, Windows},
    node_server_name,
};

/// Connects this node to others. [`TlsNetwork`] is the real one; the simulation has another.
#[async_trait]
pub trait Network: Send + Sync {
    /// Returns a channel for short calls. It connects on first use, and again after a lost connection.
    fn channel(&self, node: NodeId, address: String) -> Channel;

    /// Returns a channel whose data the other node keeps away from the threads of its consensus.
    fn bulk_channel(&self, node: NodeId, address: String, windows: Windows) -> Channel;

    /// Checks on a new connection that `node` answers at `address`.
    async fn probe(&self, node: NodeId, address: String) -> Result<(), ConnectError>;
}

/// TCP with mutual TLS. Holds this node's configuration.
#[derive(Debug)]
pub struct TlsNetwork(pub Arc<ClientConfig>);

#[async_trait]
impl Network for TlsNetwork {
    fn channel(&self, node: NodeId, address: String) -> Channel {
        connect::channel(target(node, address, Arc::clone(&self.0)))
    }

    fn bulk_channel(&self, node: NodeId, address: String, windows: Windows) -> Channel {
        connect::channel_with(target(node, address, for_bulk(&self.0)), windows)
    }

    async fn probe(&self, node: NodeId, address: String) -> Result<(), ConnectError> {
        connect::probe(&target(node, address, Arc::clone(&self.0))).await
    }
}

fn target(node: NodeId, address: String, config: Arc<ClientConfig>) -> Target {
    Target::Tls {
        address,
        server_name: node_server_name(node),
        config,
    }
}
