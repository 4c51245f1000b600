//! The addresses of this node and of its peers that are set by options.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::Context as _;
use common::cluster::{duplicates::REMEDY, peers::Peers};
use control::node::Node;
use domain::State;
use tokio::time::timeout;
use trust::identity::{DataDir, Identity};

/// How long the start waits for an answer from one of this node's own addresses.
const DUPLICATE_TIMEOUT: Duration = Duration::from_millis(500);

/// Fails if another agent answers as this node, at its saved or its new address. Call it before this agent listens, and
/// before the consensus starts: the copy of a leader would lead in the same term.
pub(super) async fn refuse_duplicate(
    peers: &Peers,
    data: &DataDir,
    identity: &Identity,
) -> anyhow::Result<()> {
    let mut addresses = BTreeSet::from([identity.advertise.clone()]);
    addresses.extend(data.identity()?.map(|saved| saved.advertise));
    for address in addresses {
        let answer = timeout(DUPLICATE_TIMEOUT, peers.find_at(identity.node, &address)).await;
        anyhow::ensure!(
            !matches!(answer, Ok(Ok(()))),
            "another agent already runs as node {} at {address}: {REMEDY}",
            identity.name
        );
    }
    Ok(())
}

/// Applies the addresses of other nodes from the option `--peer`.
pub(super) fn apply_peer_addresses(
    peers: &Peers,
    state: &State,
    addresses: &[(String, String)],
) -> anyhow::Result<()> {
    for (named, address) in addresses {
        let node = state
            .nodes
            .values()
            .find(|node| node.name == *named || node.id.to_string() == *named);
        let node = node.with_context(|| {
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
    let current = &node.cluster.identity;
    if let Some(saved) = data.identity()?
        && saved.listen == current.listen
        && saved.advertise == current.advertise
    {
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

/// Warns if a host name stands for a loopback address, as a Debian host's own name does.
pub(super) fn warn_of_loopback(listen: &str, bound: SocketAddr) {
    let is_intended = listen.parse::<SocketAddr>().is_ok() || listen.starts_with("localhost:");
    if bound.ip().is_loopback() && !is_intended {
        tracing::warn!(
            "{listen} is {bound} on this host, which other hosts cannot reach: give --listen an IP address"
        );
    }
}
