//! The calls of MCP that clients have cancelled with a notice. The gateway names the calls, and ends them.

use std::{collections::VecDeque, time::Duration};

use common::cluster::Cluster;
use futures::future::join_all;
use proto::peer::CancelCallRequest;
use tokio::{sync::watch, time::timeout};

/// Running calls see each entry at once. Entries stay for calls that are still on their way.
const KEPT: usize = 256;
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest cancellations in the cluster.
#[derive(Debug, Default)]
pub struct Cancellations(watch::Sender<VecDeque<Vec<u8>>>);

impl Cancellations {
    pub fn subscribe(&self) -> watch::Receiver<VecDeque<Vec<u8>>> {
        self.0.subscribe()
    }

    /// Records a cancellation on this node.
    pub fn note(&self, call: Vec<u8>) {
        self.0.send_modify(|recent| {
            recent.push_front(call);
            recent.truncate(KEPT);
        });
    }

    /// Records a cancellation on all nodes that are online.
    pub async fn announce(&self, cluster: &Cluster, call: Vec<u8>) {
        self.note(call.clone());

        let tell = async |node| {
            let request = CancelCallRequest {
                call: call.clone().into(),
            };
            let mut peer = cluster.peers.client(node).await.ok()?;
            timeout(PEER_TIMEOUT, peer.cancel_call(request))
                .await
                .ok()?
                .ok()
        };
        let state = cluster.state();
        let others = state.nodes.keys().copied();
        let others =
            others.filter(|node| *node != cluster.here() && !cluster.heartbeats.is_offline(*node));
        if join_all(others.map(tell)).await.iter().any(Option::is_none) {
            tracing::warn!("a node has not learned that a call of MCP was cancelled");
        }
    }
}
