//! Admits new nodes to the cluster: implements `JoinService`, which nodes call with a join token.

use std::sync::Arc;

use control::node::Settings;
use domain::{Actor, Join, NodeId, Response as Outcome, WithdrawJoin};
use proto::v1::{
    JoinRequest, JoinResponse, WithdrawJoinRequest, WithdrawJoinResponse,
    join_service_server::JoinService,
};
use tokio::time::Instant;
use tonic::{Request, Status};
use trust::{names, tls::server::PeerRole};

use super::cluster::{
    authority,
    certificate::{can_sign, internal},
};
use crate::{
    calls::{
        call::{deadline, request_key, role, unexpected},
        cluster_access::ClusterAccess,
    },
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

from_node! {
    /// Implements `JoinService`.
    JoinApi {
        cluster: ClusterAccess,
        settings: Arc<Settings>,
    }
}

impl JoinService for JoinApi {
    async fn join(&self, request: Request<JoinRequest>) -> Result<JoinResponse, Status> {
        let deadline = deadline(&request);
        let key_hash = token_hash(&request)?;
        can_sign(&self.cluster)?;
        let request = request.into_inner();
        self.check_address(&request)?;

        // Sign a trial certificate before the token is used up: a request with an invalid CSR then costs nothing.
        let own = self.cluster.authority();
        let trial = own.sign_node_request(0, "trial", &request.csr);
        trial.map_err(|error| invalid("csr", &error.to_string()))?;
        // Certificates signed with a compromised key are not accepted: refuse to sign with it.
        let known = authority::known(&self.cluster, &self.cluster.state());
        let known = known.filter(|known| known.replacement.is_compromised);
        authority::check_signs(&own, known.as_ref())?;

        let id = self.record(&request, key_hash, deadline).await?;
        let certificate = own
            .sign_node_request(id, &request.name, &request.csr)
            .map_err(internal)?;

        let state = self.cluster.state();
        let status = self.cluster.raft.status();
        let online = self.cluster.heartbeats.online();
        let known = authority::known(&self.cluster, &state);
        let replacement = known.map_or_else(Vec::new, |known| known.to_text().into_bytes());
        tracing::info!(node = id, name = request.name, "a node joined");
        Ok(JoinResponse {
            cluster_id: self.cluster.id().to_string(),
            incarnation: self.cluster.identity.incarnation.to_string(),
            node_id: id,
            certificate: certificate.to_vec().into(),
            authority_certificate: own.certificate().to_vec().into(),
            authority_key: own.key_der().into(),
            replacement: replacement.into(),
            nodes: state
                .nodes
                .values()
                .map(|member| {
                    convert::node(&state, &Actor::cluster(), member, online.as_ref(), &status)
                })
                .collect(),
        })
    }

    async fn withdraw_join(
        &self,
        request: Request<WithdrawJoinRequest>,
    ) -> Result<WithdrawJoinResponse, Status> {
        let deadline = deadline(&request);
        let key_hash = token_hash(&request)?;
        let command = WithdrawJoin { key_hash }.into();
        // Safe to repeat: needs no request id.
        let outcome = self.cluster.propose(None, command, deadline).await;
        outcome.map_err(ApiError::from)?.map_err(ApiError::from)?;
        Ok(WithdrawJoinResponse {})
    }
}

impl JoinApi {
    /// Refuses an address that cannot be advertised, or that another node has.
    fn check_address(&self, request: &JoinRequest) -> Result<(), ApiError> {
        names::check_advertised(&request.address)
            .map_err(|error| invalid("address", &error.to_string()))?;

        let state = self.cluster.state();
        // A cloud gives the address of a dead host to a new one. Certificates keep the two nodes apart.
        let holder = state
            .nodes
            .values()
            .filter(|node| !(node.is_ephemeral && self.cluster.heartbeats.is_offline(node.id)))
            .find(|node| node.address == request.address);
        if let Some(other) = holder
            && other.name != request.name
        {
            let problem = format!(
                "node {} already uses {}: set this node's own address with --listen or --advertise",
                other.name, other.address
            );
            return Err(invalid("address", &problem));
        }
        Ok(())
    }

    /// Adds the node to the replicated state, which uses up its token.
    async fn record(
        &self,
        request: &JoinRequest,
        key_hash: [u8; 32],
        deadline: Instant,
    ) -> Result<NodeId, ApiError> {
        let mut body = request.clone();
        // A repeated call may contain a new CSR.
        body.csr.clear();
        let key = request_key(&body, |request| &mut request.request_id);

        let timeout = self.settings.first_start_timeout.as_millis() as u64;
        let command = Join {
            start_by: self.cluster.now() + timeout,
            key_hash,
            name: body.name,
            address: body.address,
            newest_version: body.newest_version,
            features: body.features.into_iter().collect(),
        }
        .into();
        match self
            .cluster
            .change(&Actor::cluster(), key, command, deadline)
            .await?
        {
            Outcome::Node(id) => Ok(id),
            other => Err(unexpected(other)),
        }
    }
}

/// Returns the hash of the join token with which a new node connected.
fn token_hash<T>(request: &Request<T>) -> Result<[u8; 32], ApiError> {
    match role(request) {
        Some(PeerRole::Joiner { key_hash }) => Ok(*key_hash),
        _ => Err(ApiError::NotAllowed(
            "joining needs a join token".to_owned(),
        )),
    }
}
