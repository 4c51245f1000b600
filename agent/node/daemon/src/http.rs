//! Connects the HTTP gateway to this node.

use std::{collections::VecDeque, net::SocketAddr, sync::Arc};

use api::{
    access::{Access, Guarded},
    errors::ApiError,
};
use common::cluster::{findings::Topic, vault};
use control::node::Node;
use domain::{Millis, Published, State};
use tokio::{sync::watch, time::Instant};
use tonic::{Status, body::Body, codegen::http, service::Routes};
use tower::{Layer as _, ServiceExt as _};

/// This node, as the gateway sees it.
pub(super) struct Backend {
    node: Arc<Node>,
    api: Guarded<Routes>,
}

impl Backend {
    pub(super) fn new(node: &Arc<Node>, routes: Routes) -> Self {
        Self {
            node: Arc::clone(node),
            api: Access::new(node).layer(routes.prepare()),
        }
    }
}

#[async_trait::async_trait]
impl gateway::Agent for Backend {
    fn published(&self) -> watch::Receiver<Published> {
        self.node.cluster.raft.published()
    }

    fn now(&self) -> Millis {
        self.node.cluster.now()
    }

    fn is_offline(&self, node: domain::NodeId) -> bool {
        self.node.cluster.heartbeats.is_offline(node)
    }

    fn has_caught_up(&self) -> bool {
        self.node.cluster.has_caught_up()
    }

    async fn catch_up(&self, deadline: Instant) -> Result<(), Status> {
        self.node
            .cluster
            .raft
            .read_barrier(deadline)
            .await
            .map_err(ApiError::from)?;
        Ok(())
    }

    async fn call(&self, request: http::Request<Body>) -> http::Response<Body> {
        let Ok(answer) = self.api.clone().oneshot(request).await;
        answer
    }

    fn token_secrets(&self, state: &State) -> trust::encryption::TokenSecrets {
        vault::token_secrets(state, &self.node.cluster.authority())
    }

    async fn create_token_secret(&self, deadline: Instant) -> Result<(), Status> {
        Ok(api::vault::ensure(&self.node, deadline).await?)
    }

    async fn cancel_call(&self, call: Vec<u8>) {
        self.node
            .cancellations
            .announce(&self.node.cluster, call)
            .await;
    }

    fn cancelled_calls(&self) -> watch::Receiver<VecDeque<Vec<u8>>> {
        self.node.cancellations.subscribe()
    }

    fn note_certificate(&self, expires_at: Millis) {
        let what = format!(
            "the certificate of node {}'s HTTP gateway",
            self.node.host.name
        );
        let remedy = "replace the files of --http-cert and --http-key";
        self.node.cluster.findings.set_expiry(
            Topic::GatewayCertificate,
            &what,
            expires_at,
            self.now(),
            remedy,
        );
    }

    fn refused(&self, from: SocketAddr, why: &str) {
        self.node.audit.refused(from, why);
    }
}
