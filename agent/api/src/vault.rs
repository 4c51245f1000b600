//! What calls need of the vault. The first secret, header rule, step or sandbox token of a cluster creates it.

use std::sync::Arc;

use common::cluster::vault::{self, OpenVault};
use control::node::Node;
use domain::{Actor, egress::PolicyChange};
use proto::v1::EgressPolicy;
use tokio::time::Instant;

use super::cluster_access::ClusterAccess;
use crate::{convert, errors::ApiError, parts::FromNode as _};

/// Creates the vault, unless this node can open one.
pub async fn ensure(node: &Arc<Node>, deadline: Instant) -> Result<(), ApiError> {
    open(&ClusterAccess::from_node(node), deadline)
        .await
        .map(drop)
}

pub(super) async fn open(
    cluster: &ClusterAccess,
    deadline: Instant,
) -> Result<OpenVault, ApiError> {
    let authority = cluster.authority();
    if let Some(vault) = OpenVault::open(&cluster.state(), &authority) {
        return Ok(vault);
    }

    for (owner, secrets) in &cluster.state().secrets {
        let names = Vec::from_iter(secrets.keys());
        tracing::warn!(
            owner,
            ?names,
            "these secrets were encrypted for an earlier authority, and are deleted: create them again"
        );
    }
    let command =
        vault::create(&authority).map_err(|error| ApiError::Internal(error.to_string()))?;
    cluster
        .propose_for(&Actor::cluster(), None, command.into(), deadline)
        .await??;
    let vault = OpenVault::open(&*cluster.read(deadline).await?, &authority);
    vault.ok_or_else(|| {
        ApiError::Internal("this node cannot decrypt the cluster's secrets".to_owned())
    })
}

/// Reads the policy of a request, and makes sure that the authority for its header rules exists.
pub(super) async fn policy_change(
    cluster: &ClusterAccess,
    policy: Option<&EgressPolicy>,
    deadline: Instant,
) -> Result<Option<PolicyChange>, ApiError> {
    let change = convert::egress::change(policy)?;
    if change
        .as_ref()
        .is_some_and(|change| !change.headers.is_empty())
    {
        open(cluster, deadline).await?;
    }
    Ok(change)
}
