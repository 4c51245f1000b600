//! The addresses of this node and of its peers that are set by options.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use anyhow::Context as _;
use domain::{self as model, State};
use trust::identity::{DataDir, Identity};

use crate::{cluster::peers::Peers, node::Node};

/// Applies the addresses of other nodes from the option `--peer`.
pub(super) fn apply_peer_addresses(
    peers: &Peers,
    state: &State,
    given: &[(String, String)],
) -> anyhow::Result<()> {
    for (named, address) in given {
        let is_named =
            |node: &&Arc<model::Node>| node.name == *named || node.id.to_string() == *named;
        let node = state.nodes.values().find(is_named).with_context(|| {
            let all: Vec<&str> = state.nodes.values().map(|node| &*node.name).collect();
            format!(
                "--peer: there is no node {named:?}; there are {}",
                all.join(", ")
            )
        })?;
        peers.moved(node.id, address);
    }
    Ok(())
}

/// Saves this node's listen and advertised addresses for later starts, after a test that the node can be reached there.
pub(super) async fn save_addresses(node: &Node, data: &DataDir) -> anyhow::Result<()> {
    let saved = data.identity()?;
    let addresses = |identity: &Identity| (identity.listen.clone(), identity.advertise.clone());
    if saved.as_ref().map(addresses) == Some(addresses(&node.cluster.identity)) {
        return Ok(());
    }
    let Identity {
        node: number,
        advertise,
        ..
    } = &node.cluster.identity;
    node.cluster.peers
        .find_at(*number, advertise)
        .await
        .with_context(|| {
            format!(
                "other nodes would not find this one at {advertise}: give another address with --advertise; nothing \
                 was changed"
            )
        })?;
    data.save_identity(&node.cluster.identity)?;
    Ok(())
}

/// The IP address for published ports: the address on which the node listens. All addresses if `listen` holds a host
/// name.
pub(super) fn listen_ip(listen: &str) -> IpAddr {
    let address = listen.parse::<SocketAddr>();
    address.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |address| address.ip())
}
