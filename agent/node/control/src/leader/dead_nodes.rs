//! Removes ephemeral nodes that have stopped answering.
//!
//! The leader cannot tell a dead host from a broken link, behind which guests still run. So it removes a node only if
//! nothing is lost by that.

use std::{collections::BTreeMap, time::Duration};

use domain::{DeleteNode, NodeId};
use tokio::time::{Instant, timeout};

use crate::node::Node;

/// Nodes that fall silent within this time of each other have probably done so for the same reason.
const AT_ONCE: Duration = Duration::from_secs(60);
/// Time limit for a removal. The next check repeats it.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Removes one dead node, if there is any. This node has been the leader since `since`.
pub(super) async fn remove(node: &Node, since: Instant) {
    let cluster = &node.cluster;
    let state = cluster.state();
    let Some(online) = cluster.heartbeats.online() else {
        return;
    };

    let ephemeral = Vec::from_iter(
        state
            .nodes
            .values()
            .filter(|member| member.is_ephemeral && member.has_started()),
    );
    let offline = ephemeral
        .iter()
        .filter(|member| !online.contains(&member.id));
    let silences = offline.map(|member| {
        let age = Duration::from_millis(cluster.now().saturating_sub(member.created_at));
        (member.id, cluster.lifeless_for(member.id, since).min(age))
    });

    let dead = dead(
        &silences.collect(),
        ephemeral.len(),
        node.settings.remove_dead_after,
    );
    let Some(id) = dead
        .into_iter()
        // A restored state does not know what such a node has, nor which newer snapshots and images any node has.
        .filter(|id| !state.awaits_report(*id) && !state.has_second_chance(cluster.now()))
        .find(|id| state.is_dispensable(*id, &online))
    else {
        return;
    };

    let name = state.node_name(id);
    let command = DeleteNode {
        node: name.clone(),
        force: false,
    };
    // A leader that was cut off must not pass its verdict on to its successor.
    match timeout(TIMEOUT, cluster.propose_leading(command.into())).await {
        Ok(Ok(Ok(_))) => tracing::info!(node = name, "removed a dead ephemeral node"),
        outcome => tracing::debug!(
            node = name,
            ?outcome,
            "cannot remove a dead ephemeral node yet"
        ),
    }
}

/// The nodes that have been silent for `limit`. If several and most of the `total` fell silent at once, the network is the
/// likelier cause, and they are left out.
fn dead(silences: &BTreeMap<NodeId, Duration>, total: usize, limit: Duration) -> Vec<NodeId> {
    let mut dead = Vec::new();
    for (id, silence) in silences {
        let together = silences
            .values()
            .filter(|other| other.abs_diff(*silence) <= AT_ONCE)
            .count();
        if *silence >= limit && together <= (total / 2).max(1) {
            dead.push(*id);
        }
    }
    dead
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dead_among(seconds: &[u64], total: usize) -> Vec<NodeId> {
        let silences = (1..).zip(seconds.iter().copied().map(Duration::from_secs));
        dead(&silences.collect(), total, Duration::from_secs(600))
    }

    #[test]
    fn a_node_is_dead_after_the_limit() {
        assert!(dead_among(&[599], 1).is_empty());
        assert_eq!(dead_among(&[600], 1), [1]);
        assert_eq!(dead_among(&[900, 700, 10], 3), [1, 2]);
    }

    #[test]
    fn nodes_that_fell_silent_together_stay_until_others_replace_them() {
        assert!(dead_among(&[610, 605, 590], 4).is_empty());
        assert_eq!(dead_among(&[610, 605, 590], 6), [1, 2]);
    }
}
