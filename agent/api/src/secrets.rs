//! Sends a fork's secrets to the nodes of its children.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use domain::{Actor, NodeId, OperationId, OperationState, Rejection, RequestKey, State};
use proto::peer::HandSecretsRequest;
use tokio::time::{Instant, sleep, timeout_at};
use vms::{
    Vms,
    secrets::{self, ForkSecrets},
};

use super::cluster_access::ClusterAccess;
use crate::errors::ApiError;

/// Time limit for a node to accept secrets.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between two looks at the nodes of a fork's children.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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

/// Keeps sending secrets to the nodes that get children of a fork, except the nodes in `delivered`. Returns only if a
/// node cannot be reached whose children cannot go elsewhere.
pub(super) async fn follow_children(
    cluster: &ClusterAccess,
    vms: &Vms,
    operation: OperationId,
    mut delivered: BTreeSet<NodeId>,
    secrets: &Arc<ForkSecrets>,
    deadline: Instant,
) -> ApiError {
    loop {
        let state = cluster.state();
        let fork = state.operations.get(&operation);
        let count = fork
            .filter(|fork| fork.state == OperationState::Open)
            .map_or(0, |fork| fork.count);

        let mut attempted = delivered.clone();
        for child in (0..count).filter_map(|number| state.vms.get(&operation.child(number))) {
            if !attempted.insert(child.node) {
                continue;
            }
            match send(cluster, vms, child.node, operation, secrets, deadline).await {
                Ok(()) => drop(delivered.insert(child.node)),
                Err(_) if child.tentative.is_some() => {}
                Err(error) => return error,
            }
        }
        sleep(POLL_INTERVAL).await;
    }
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
