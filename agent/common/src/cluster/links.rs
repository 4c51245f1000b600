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

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use domain::NodeId;
use futures::future::join_all;
use os::{failpoint, ticks::next_tick};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Cluster, heartbeats::OFFLINE_AFTER};

/// Interval between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for a probe. It ends before the next round.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_900);
/// A link is broken after this many failed probes in a row. A node that has died goes offline earlier.
const FAILED_PROBES: u32 = 3;
/// A node probes at most this many suspects in a round, which also bounds its report.
const MAX_SUSPECTS: usize = 8;
/// Over a working link, heartbeats and Raft's answers are more recent than this.
const RECENT: Duration = Duration::from_secs(1);
/// A node that answers the leader for this long without a recent heartbeat cannot call it. A new leader must be
/// elected before the grants of VMs with high availability end.
const MUTE_AFTER: Duration = Duration::from_secs(2);

/// The way on which one node calls another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub from: NodeId,
    pub to: NodeId,
}

/// The leader's conclusions.
#[derive(Debug, Clone, Default)]
pub struct LinkVerdict {
    pub broken: BTreeSet<Link>,
    /// The nodes that get no work, even if they are online.
    pub avoided: BTreeSet<NodeId>,
}

/// What this node knows of the links between nodes.
#[derive(Debug, Default)]
pub struct Links(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The number of this node's failed probes in a row, by their target.
    failures: BTreeMap<NodeId, u32>,
    /// On the leader: the peers that each node cannot reach, with the time of its report.
    reported: BTreeMap<NodeId, (Instant, Vec<NodeId>)>,
    /// On the leader: since when nodes have answered without sending heartbeats, by term and node.
    mute: BTreeMap<(u64, NodeId), Instant>,
    verdict: Option<(Instant, LinkVerdict)>,
}

impl Links {
    /// The living peers to which this node cannot connect.
    pub fn unreachable(&self) -> Vec<NodeId> {
        let mut failures = self.0.lock().failures.clone();
        failures.retain(|_, count| *count >= FAILED_PROBES);
        failures.into_keys().collect()
    }

    /// On the leader: records the peers to which `node` cannot connect.
    pub fn report(&self, node: NodeId, unreachable: Vec<NodeId>) {
        self.0
            .lock()
            .reported
            .insert(node, (Instant::now(), unreachable));
    }

    /// Applies the leader's answer.
    pub fn learn(&self, verdict: LinkVerdict) {
        self.0.lock().verdict = Some((Instant::now(), verdict));
    }

    /// The leader's conclusions. Empty if no leader has answered lately.
    pub fn verdict(&self) -> LinkVerdict {
        match &self.0.lock().verdict {
            Some((at, verdict)) if at.elapsed() < OFFLINE_AFTER => verdict.clone(),
            _ => LinkVerdict::default(),
        }
    }

    fn reported(&self) -> BTreeSet<Link> {
        let reported = &mut self.0.lock().reported;
        reported.retain(|_, (at, _)| at.elapsed() < OFFLINE_AFTER);
        reported
            .iter()
            .flat_map(|(&from, (_, peers))| peers.iter().map(move |&to| Link { from, to }))
            .collect()
    }

    /// Records the nodes that are mute now. Returns those that have been so for [`MUTE_AFTER`].
    fn note_mute(&self, term: u64, nodes: &[NodeId]) -> Vec<NodeId> {
        let mute = &mut self.0.lock().mute;
        mute.retain(|(then, node), _| *then == term && nodes.contains(node));
        let mut lasting = nodes.to_vec();
        lasting.retain(|node| {
            mute.entry((term, *node))
                .or_insert_with(Instant::now)
                .elapsed()
                >= MUTE_AFTER
        });
        lasting
    }
}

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
        let failures = &mut cluster.links.0.lock().failures;
        let before = std::mem::take(failures);
        for (node, has_answered) in targets.into_iter().zip(answers) {
            if !has_answered && peers.contains(&node) {
                failures.insert(node, before.get(&node).map_or(1, |count| count + 1));
            }
        }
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
    let mut suspects = Vec::from_iter(cluster.links.0.lock().failures.keys().copied());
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

/// Chooses one end of each broken link, so that the remaining nodes all reach each other. The end with more broken
/// links is the likelier cause.
fn avoided(broken: &BTreeSet<Link>, leader: NodeId) -> BTreeSet<NodeId> {
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in broken.iter().flat_map(|link| [link.from, link.to]) {
        *counts.entry(node).or_default() += 1;
    }

    let mut avoided = BTreeSet::new();
    for &Link { from, to } in broken {
        if !avoided.contains(&from) && !avoided.contains(&to) {
            avoided.insert(std::cmp::max_by_key(from, to, |node| {
                (counts[node], *node != leader)
            }));
        }
    }
    avoided
}

#[cfg(test)]
mod tests {
    use super::*;

    fn avoided_with(broken: &[(NodeId, NodeId)]) -> Vec<NodeId> {
        let broken = broken.iter().map(|&(from, to)| Link { from, to });
        Vec::from_iter(avoided(&broken.collect(), 1))
    }

    #[test]
    fn one_faulty_host_costs_one_node() {
        assert_eq!(avoided_with(&[(2, 3)]), [3]);
        assert_eq!(avoided_with(&[(2, 3), (3, 2)]), [3]);
        assert_eq!(avoided_with(&[(2, 1)]), [2]);
        assert_eq!(avoided_with(&[(2, 3), (2, 4)]), [2]);
        assert_eq!(avoided_with(&[(2, 1), (3, 1)]), [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_or_a_new_term_ends_the_suspicion() {
        let links = Links::default();
        assert!(links.note_mute(1, &[2, 3]).is_empty());
        tokio::time::advance(MUTE_AFTER).await;
        assert_eq!(links.note_mute(1, &[2]), [2]);
        assert_eq!(links.note_mute(1, &[2, 3]), [2]);
        assert!(links.note_mute(2, &[2, 3]).is_empty());
    }
}
