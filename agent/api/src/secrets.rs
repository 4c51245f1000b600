//! Sends a fork's secrets to other nodes during an upgrade from 0.7.0. See [`vms::handed_secrets`].

use std::{sync::Arc, time::Duration};

use domain::{Fork, NodeId, OperationId};
use futures::future::join_all;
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

/// Sends secrets to all nodes that may get children, before their fork is proposed. A node that does not take them is no
/// longer a candidate. The children wait for an `only_node` even if it is no candidate, so that one must take them.
pub(super) async fn hand_over(
    cluster: &ClusterAccess,
    vms: &Vms,
    command: &mut Fork,
    only_node: Option<NodeId>,
    secrets: &Arc<ForkSecrets>,
    deadline: Instant,
) -> Result<(), ApiError> {
    if let Some(node) = only_node {
        send(cluster, vms, node, command.operation, secrets, deadline).await?;
    }

    let nodes = Vec::from_iter(command.candidates.iter().map(|one| one.node));
    let sends = nodes
        .iter()
        .map(|node| send(cluster, vms, *node, command.operation, secrets, deadline));
    for (node, sent) in nodes.iter().zip(join_all(sends).await) {
        if let Err(error) = sent {
            tracing::warn!(%error, "a node gets no children of a fork with secrets");
            command.candidates.retain(|one| one.node != *node);
        }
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
        vms.handed_secrets.put(operation, Arc::clone(secrets));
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
