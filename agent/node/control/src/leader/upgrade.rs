//! Cluster upgrades: the leader enables the feature of a new release once every node's agent supports it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use domain::State;
use tokio::time::sleep;

use crate::node::Node;

/// Pause before a node checks again whether it leads, and after a refusal.
const PAUSE: Duration = Duration::from_secs(1);

/// Describes each node whose older agent keeps the cluster from enabling a feature, one sentence for each.
pub fn upgrade_blockers(state: &State) -> Vec<String> {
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
        if !lacked.is_empty() {
            sentences.push(format!(
                "node {}: its agent ({}) is older than others: until it is upgraded, the cluster cannot enable these features: {}",
                node.name,
                capacity.agent_version,
                lacked.join(", ")
            ));
        }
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
                tracing::info!(
                    "all agents are upgraded: the cluster uses their new features from now on"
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

    /// A state with one node for each report of features.
    fn state(reports: &[Option<&[&str]>]) -> State {
        let mut state = State::new();
        for (id, report) in (1..).zip(reports) {
            let capacity = report.map(|features| Capacity {
                cpus: 1,
                memory_bytes: 1 << 30,
                qemu_version: "10.0.2".into(),
                accelerators: vec![],
                processor: String::new(),
                agent_version: "0.7.0".into(),
                newest_version: domain::version::NEWEST,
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

    #[test]
    fn a_node_that_lacks_a_feature_is_named_with_it() {
        let reported = upgrade_blockers(&state(&[Some(&["a", "b"]), Some(&["a"]), None]));
        assert_eq!(reported.len(), 1, "n3 has yet to report: {reported:?}");
        assert!(
            reported[0].starts_with("node n2") && reported[0].ends_with("features: b"),
            "{reported:?}"
        );
    }
}
