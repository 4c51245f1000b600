//! Cluster upgrades: the leader raises the format version and enables features once every node's agent supports them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use domain::State;
use tokio::time::sleep;

use crate::node::Node;

/// Pause before a node checks again whether it leads, and after a refusal.
const PAUSE: Duration = Duration::from_secs(1);

/// Describes each node whose older agent keeps the cluster from a newer version or a feature, one sentence for each.
pub fn upgrade_blockers(state: &State) -> Vec<String> {
    let versions = state
        .nodes
        .values()
        .filter_map(|node| node.newest_version());
    let best = versions.max().unwrap_or_default().max(state.version);
    let pending = state.pending_features();

    let mut sentences = Vec::new();
    for node in state.nodes.values() {
        let Some(capacity) = &node.capacity else {
            continue;
        };
        let lacked = pending
            .iter()
            .copied()
            .filter(|feature| node.supports(feature) == Some(false));
        let lacked: Vec<&str> = lacked.collect();
        let effect = if capacity.newest_version < best {
            format!(
                "uses version {} of its records rather than {best}",
                state.version
            )
        } else if !lacked.is_empty() {
            format!("cannot enable these features: {}", lacked.join(", "))
        } else {
            continue;
        };
        sentences.push(format!(
            "node {}: its agent ({}) is older than others: until it is upgraded, the cluster {effect}",
            node.name, capacity.agent_version
        ));
    }
    sentences
}

/// Proposes each upgrade that becomes possible while this node is the leader. Runs until the agent ends.
pub async fn run(node: Arc<Node>) {
    let upgrade = async {
        loop {
            until_upgrade_is_possible(&node).await;
            if node.cluster.raft.status().leader == Some(node.cluster.here())
                && let Some(command) = node.cluster.state().next_upgrade()
                && let Some(Ok(())) = node.cluster.report(command).await
            {
                let state = node.cluster.state();
                tracing::info!(
                    version = state.version,
                    features = ?state.features,
                    "every agent supports this version and these features: the cluster uses them from now on"
                );
            } else {
                sleep(PAUSE).await;
            }
        }
    };
    node.cancel.run_until_cancelled(upgrade).await;
}

async fn until_upgrade_is_possible(node: &Node) {
    // Only a change of the nodes makes an upgrade possible, and comparing their features takes long.
    let mut compared = BTreeMap::new();
    node.cluster
        .raft
        .eventually(|state| {
            if state.nodes == compared {
                return false;
            }
            compared.clone_from(&state.nodes);
            state.next_upgrade().is_some()
        })
        .await;
}

#[cfg(test)]
mod tests {
    use domain::Capacity;

    use super::*;

    /// A state with one node for each report of a newest version and features.
    fn state(version: u32, reports: &[Option<(u32, &[&str])>]) -> State {
        let mut state = State {
            version,
            ..State::new()
        };
        for (id, report) in (1..).zip(reports) {
            let capacity = report.map(|(newest_version, features)| Capacity {
                cpus: 1,
                memory_bytes: 1 << 30,
                qemu_version: "10.0.2".into(),
                accelerators: vec![],
                processor: String::new(),
                agent_version: format!("0.{newest_version}.0"),
                newest_version,
                problems: vec![],
                nested: Default::default(),
                cpu_features: Default::default(),
                features: features.iter().map(|one| (*one).to_owned()).collect(),
            });
            let node = domain::Node {
                capacity,
                ..domain::Node::new(id, &format!("n{id}"), "h:1", 0)
            };
            state.nodes.insert(id, Arc::new(node));
        }
        state
    }

    fn version(newest: u32) -> Option<(u32, &'static [&'static str])> {
        Some((newest, &[]))
    }

    #[test]
    fn the_oldest_decides() {
        assert_eq!(State::new().common_version(), None);
        assert_eq!(state(1, &[version(2), None]).common_version(), None);
        assert_eq!(
            state(1, &[version(2), version(3)]).common_version(),
            Some(2)
        );
    }

    #[test]
    fn who_is_older_is_told() {
        assert!(upgrade_blockers(&state(1, &[version(1), version(1)])).is_empty());
        assert!(
            upgrade_blockers(&state(1, &[version(1), None])).is_empty(),
            "a node that has not reported does not count"
        );
        assert!(upgrade_blockers(&state(2, &[version(2), version(2)])).is_empty());
        let old = upgrade_blockers(&state(1, &[version(2), version(1), version(2)]));
        assert_eq!(old.len(), 1);
        assert!(
            old[0].contains("node n2") && old[0].contains("0.1.0"),
            "{old:?}"
        );
    }

    #[test]
    fn a_node_that_lacks_a_feature_is_named_with_it() {
        let reports = [
            Some((3, &["a", "b"][..])),
            Some((3, &["a"][..])),
            version(3),
        ];
        let reported = upgrade_blockers(&state(3, &reports));
        assert_eq!(reported.len(), 1, "n3 has yet to report: {reported:?}");
        assert!(
            reported[0].starts_with("node n2") && reported[0].ends_with("features: b"),
            "{reported:?}"
        );
    }
}
