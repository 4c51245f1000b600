//! What a node knows of the links between nodes. `link_checks` tests them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use domain::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::heartbeats::OFFLINE_AFTER;

/// A link is broken after this many failed probes in a row. A node that has died goes offline earlier.
const FAILED_PROBES: u32 = 3;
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

    /// The peers whose latest probe has failed.
    pub(super) fn failing(&self) -> Vec<NodeId> {
        self.0.lock().failures.keys().copied().collect()
    }

    /// Records the failures of a round of probes. The counts of all other peers start again.
    pub(super) fn note_round(&self, failed: impl Iterator<Item = NodeId>) {
        let failures = &mut self.0.lock().failures;
        *failures = failed
            .map(|node| (node, failures.get(&node).map_or(1, |count| count + 1)))
            .collect();
    }

    pub(super) fn reported(&self) -> BTreeSet<Link> {
        let reported = &mut self.0.lock().reported;
        reported.retain(|_, (at, _)| at.elapsed() < OFFLINE_AFTER);
        reported
            .iter()
            .flat_map(|(&from, (_, peers))| peers.iter().map(move |&to| Link { from, to }))
            .collect()
    }

    /// Records the nodes that are mute now. Returns those that have been so for [`MUTE_AFTER`].
    pub(super) fn note_mute(&self, term: u64, nodes: &[NodeId]) -> Vec<NodeId> {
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

/// Chooses one end of each broken link, so that the remaining nodes all reach each other. The end with more broken
/// links is the likelier cause.
pub(super) fn avoided(broken: &BTreeSet<Link>, leader: NodeId) -> BTreeSet<NodeId> {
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
