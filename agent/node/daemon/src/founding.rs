//! Founds the cluster on its first node, and gives it the defaults that only new clusters get.

use std::{fs, io, path::Path};

use control::node::Node;
use domain::{
    EVERYONE, Found, IsolationLimit, SetEgressLimit, SetIsolationLimit,
    egress::{Policy, Scope},
    features,
};
use os::files::remove_if_there;
use trust::identity::Identity;

/// A file in the data directory that exists from before the founding until the defaults are in the state. An agent that
/// is stopped in between would otherwise take its cluster for an upgraded one.
const MARK: &str = "founding";

/// Notes that the cluster is new, if this node founds it. Call this before the node's first log is created.
pub(super) fn mark(data_dir: &Path, identity: &Identity) -> io::Result<()> {
    if may_found(identity) {
        fs::write(data_dir.join(MARK), "")?;
    }
    Ok(())
}

/// False for a first node that follows a recovered one. It also begins with an empty log, but must wait for its leader:
/// alone, it would lead a second cluster, whose empty state wants none of its VMs.
fn may_found(identity: &Identity) -> bool {
    identity.is_founder() && identity.incarnation == identity.cluster
}

/// Proposes the cluster's first command, unless the cluster exists.
pub(super) async fn found(node: &Node) {
    if node.cluster.state().cluster.is_some() || !may_found(&node.cluster.identity) {
        return;
    }

    if let Err(error) = node.cluster.raft.initialize().await {
        tracing::error!(%error, "cannot found the cluster");
    }
    let command = Found {
        cluster: node.cluster.id(),
        name: node.cluster.identity.name.clone(),
        address: node.cluster.identity.advertise.clone(),
        features: features::supported().clone(),
    };
    node.cluster.report(command.into()).await;
}

/// Sets the defaults of a new cluster.
pub(super) async fn set_defaults(node: &Node, data_dir: &Path) {
    let mark = data_dir.join(MARK);
    if !mark.exists() {
        return;
    }

    node.cluster.catch_up().await;
    if !node.cluster.state().egress_limits.contains_key(EVERYONE) {
        let command = SetEgressLimit {
            owner: EVERYONE.to_owned(),
            limit: Some(Policy::of(Scope::Public)),
        };
        if node.cluster.report(command.into()).await != Some(Ok(())) {
            return;
        }
    }
    if !node.cluster.state().isolation_limits.contains_key(EVERYONE) {
        let command = SetIsolationLimit {
            owner: EVERYONE.to_owned(),
            limit: IsolationLimit::OF_NEW_CLUSTER,
        };
        if node.cluster.report(command.into()).await != Some(Ok(())) {
            return;
        }
    }
    if let Err(error) = remove_if_there(&mark) {
        tracing::warn!(%error, file = %mark.display(), "cannot delete the mark of a new cluster");
    }
}
