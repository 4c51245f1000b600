//! What calls need of the vault. The first secret, header rule, sandbox token, map or use of checkpoints of a cluster creates it.

use std::sync::Arc;

use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD};
use common::cluster::vault::{self, OpenVault};
use control::node::Node;
use domain::{Actor, ENCRYPTED_LINE, egress::PolicyChange};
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

/// Like [`open`], but never replaces a vault, which would delete its secrets. `None` if this node cannot open the vault.
pub(crate) async fn open_or_create(
    cluster: &ClusterAccess,
    deadline: Instant,
) -> Result<Option<OpenVault>, ApiError> {
    let state = cluster.state();
    if state.vault.is_some() {
        return Ok(OpenVault::open(&state, &cluster.authority()));
    }
    open(cluster, deadline).await.map(Some)
}

/// Creates the vault for a VM that gets checkpoints. Its first step may run when the cluster has no leader.
pub(crate) async fn prepare_for_steps(cluster: &ClusterAccess, deadline: Instant) {
    if let Err(error) = open_or_create(cluster, deadline).await {
        tracing::debug!(%error, "the vault is left to the first step");
    }
}

/// Opens the vault. Creates it if there is none, and replaces one that this node cannot open.
pub(crate) async fn open(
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

/// Returns the form in which encrypted bytes are stored in a field that can also have plain text.
pub(crate) fn encode_line(encrypted: &[u8]) -> String {
    ENCRYPTED_LINE.to_owned() + &BASE64_STANDARD_NO_PAD.encode(encrypted)
}

/// Reverses [`encode_line`]. `None` for plain text. A damaged line gives no bytes, which no vault decrypts.
pub(crate) fn decode_line(stored: &[u8]) -> Option<Vec<u8>> {
    let encoded = stored.strip_prefix(ENCRYPTED_LINE.as_bytes())?;
    Some(BASE64_STANDARD_NO_PAD.decode(encoded).unwrap_or_default())
}

/// Reads the policy of a request, and makes sure that the authority for its header rules exists.
pub(crate) async fn policy_change(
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
