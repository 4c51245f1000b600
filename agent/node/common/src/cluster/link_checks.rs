//! Finds links between living nodes that work in one direction only, as behind a firewall.
//!
//! Heartbeats test only the way to the leader, and only on a connection that is already open. So each node also opens
//! new connections to its peers in turn ([`probe`]), and reports lasting failures in its heartbeats. The leader draws
//! the conclusions ([`judge`]), and returns them in its answers:
//!
//! | who cannot call whom | effect |
//! |---|---|
//! | most voters, the leader | The leader steps aside |
//! | a node, the leader | The node is offline, because its heartbeats are missing |
//! | the leader, a node | The node is offline, because it gets no log. It still gets grants for its VMs |
//! | any other pair | One of the two gets no work |
//!
//! None of these nodes counts as dead: see [`Cluster::lifeless_for`].

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use domain::NodeId;
use futures::future::join_all;
use os::{failpoint, ticks::next_tick};

use super::{
    Cluster,
    heartbeats::OFFLINE_AFTER,
    links::{Link, LinkVerdict, avoided},
};

/// Interval between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for a probe. It ends before the next round.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_900);
/// A node probes at most this many suspects in a round, which also bounds its report.
const MAX_SUSPECTS: usize = 8;
/// Over a working link, heartbeats and Raft's answers are more recent than this.
const RECENT: Duration = Duration::from_secs(1);

/// Tests this node's links to its peers. Never returns.
pub async fn probe(cluster: Arc<Cluster>) {
    let mut turn = cluster.here();
    loop {
        next_tick(PROBE_INTERVAL).await;
        // In tests that are not about failures, a stalled host must not lose its work.
        if failpoint::is_undisturbed() {
            continue;
        }

        let peers = living_peers(&cluster);
        let mut targets = suspects(&cluster, &peers);
        if let Some(next) = peers.range(turn + 1..).next().or(peers.first()) {
            turn = *next;
            targets.insert(turn);
        }
        let probes = targets
            .iter()
            .map(|node| cluster.peers.is_there(*node, PROBE_TIMEOUT));
        let answers = join_all(probes).await;

        let peers = living_peers(&cluster);
        let failed = targets
            .into_iter()
            .zip(answers)
            .filter(|(node, has_answered)| !has_answered && peers.contains(node));
        cluster.links.note_round(failed.map(|(node, _)| node));
    }
}

/// The other nodes whose agents are known to run.
fn living_peers(cluster: &Cluster) -> BTreeSet<NodeId> {
    let status = cluster.raft.status();
    let mut peers = cluster.heartbeats.online().unwrap_or_default();
    peers.extend(cluster.heartbeats.senders_within(OFFLINE_AFTER));
    peers.extend(status.leader.filter(|_| status.quorum_ok));
    peers.remove(&cluster.here());
    peers
}

/// The peers that are probed out of turn, which would take long in a large cluster.
fn suspects(cluster: &Cluster, peers: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let status = cluster.raft.status();
    let mut suspects = cluster.links.failing();
    if status.voters.contains(&cluster.here()) {
        suspects.extend(cluster.links.verdict().broken.iter().map(|link| link.to));
    }
    suspects.retain(|node| peers.contains(node));
    suspects.truncate(MAX_SUSPECTS);

    // The leader must find every node that gets no log, however many there are.
    if status.leader == Some(cluster.here()) {
        suspects.extend(peers.iter().filter(|node| !answers(cluster, **node)));
    }
    suspects.into_iter().collect()
}

fn answers(cluster: &Cluster, node: NodeId) -> bool {
    cluster
        .raft
        .answered_at(node)
        .is_some_and(|at| at.elapsed() < RECENT)
}

/// On the leader: draws the conclusions from all that it knows of the links.
pub fn judge(cluster: &Cluster) {
    if failpoint::is_undisturbed() {
        return;
    }
    let here = cluster.here();
    let status = cluster.raft.status();
    let links = &cluster.links;

    let mut unreachable = links.unreachable();
    links.report(here, unreachable.clone());
    let mut broken = links.reported();
    let avoided = avoided(&broken, here);

    // The log may still flow over a connection that is older than the fault.
    unreachable.retain(|node| !answers(cluster, *node));
    cluster.heartbeats.set_unreachable(&unreachable);

    let senders = cluster.heartbeats.senders_within(RECENT);
    let mut mute = cluster.peers.others(here);
    mute.retain(|node| !senders.contains(node) && answers(cluster, *node));
    let mute = links.note_mute(status.term, &mute);
    broken.extend(mute.into_iter().map(|from| Link { from, to: here }));

    // Only a majority can elect another leader without this one.
    let locked_out = status
        .voters
        .iter()
        .filter(|&&from| broken.contains(&Link { from, to: here }));
    if locked_out.count() * 2 > status.voters.len() && cluster.raft.step_aside() {
        tracing::warn!(
            "most voters cannot connect to this node, so it lets them elect another leader"
        );
    }
    links.learn(LinkVerdict { broken, avoided });
}
