//! Sends a fork's secrets to the nodes of its children.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use domain::{Actor, NodeId, OperationId, OperationState, Rejection, RequestKey, State};
use proto::peer::HandSecretsRequest;
use tokio::time::{Instant, timeout_at};
use vms::{
    Vms,
    secrets::{self, ForkSecrets},
};

use super::cluster_access::ClusterAccess;
use crate::errors::ApiError;

/// Time limit for a node to accept secrets.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends secrets to the nodes in `places` before their fork is proposed, so that no child starts without them.
/// Returns these nodes. Returns `None` if the request was already carried out: the source may be gone by now.
pub(super) async fn send_ahead(
    cluster: &ClusterAccess,
    vms: &Vms,
    (by, key): (&Actor, &RequestKey),
    operation: OperationId,
    secrets: &Arc<ForkSecrets>,
    deadline: Instant,
    places: impl FnOnce(&State) -> Result<Vec<NodeId>, Rejection>,
) -> Result<Option<BTreeSet<NodeId>>, ApiError> {
    let state = cluster.read(deadline).await?;
    if state.requests.get(&by.owner, &key.id).is_some() {
        return Ok(None);
    }
    let nodes: BTreeSet<NodeId> = places(&state)?.into_iter().collect();
    for node in &nodes {
        send(cluster, vms, *node, operation, secrets, deadline).await?;
    }
    Ok(Some(nodes))
}

/// Sends secrets to the nodes of an open operation's children, except the nodes in `delivered`. This is necessary in
/// two cases: the request is a repeated one, and an agent lost the secrets in a restart; or the children were placed on
/// other nodes than expected.
pub(super) async fn send_to_remaining_nodes(
    cluster: &ClusterAccess,
    vms: &Vms,
    operation: OperationId,
    delivered: &BTreeSet<NodeId>,
    secrets: &Arc<ForkSecrets>,
    deadline: Instant,
) -> Result<(), ApiError> {
    let state = cluster.state();
    let found = state.operations.get(&operation);
    let Some(found) = found.filter(|found| found.state == OperationState::Open) else {
        return Ok(());
    };
    let nodes: BTreeSet<NodeId> = (0..found.count)
        .map(|number| state.node_of_child(found, number))
        .collect();
    for node in nodes.difference(delivered) {
        send(cluster, vms, *node, operation, secrets, deadline).await?;
    }
    Ok(())
}

async fn send(
    cluster: &ClusterAccess,
    vms: &Vms,
    node: NodeId,
    operation: OperationId,
    secrets: &Arc<ForkSecrets>,
    deadline: Instant,
) -> Result<(), ApiError> {
    if node == cluster.here() {
        vms.secrets.put(operation, Arc::clone(secrets));
        return Ok(());
    }

    let state = cluster.state();
    let mut client = cluster.client(&state, node).await?;
    let request = HandSecretsRequest {
        operation: operation.to_string(),
        secrets: secrets::message(secrets),
    };

    let deadline = deadline.min(Instant::now() + TIMEOUT);
    let problem = match timeout_at(deadline, client.hand_secrets(request)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => "it does not answer".to_owned(),
    };
    Err(ApiError::NodeOffline {
        node: state.node_name(node),
        problem: format!("cannot send the fork's secrets to it: {problem}"),
    })
}
