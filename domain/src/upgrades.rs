//! Which features the cluster can take up, and which nodes hold them back. The leader acts on this,
//! and `apply` checks it again.

use std::collections::BTreeSet;

use crate::{
    command::{Command, EnableFeatures},
    features::FeatureSet,
    model::{Node, State},
    version::THIRD,
};

impl Node {
    /// The newest format version that the node's agent supports. `None` before its first report.
    pub(crate) fn newest_version(&self) -> Option<u32> {
        Some(self.capacity.as_ref()?.newest_version)
    }

    /// Whether the node's agent supports a feature. `None` if it has yet to report its features.
    pub fn supports(&self, feature: &str) -> Option<bool> {
        let capacity = self.capacity.as_ref()?;
        // Reports in formats 1 and 2 have no features, even if the agent has some.
        let is_known = capacity.newest_version < THIRD || !capacity.features.is_empty();
        is_known.then(|| capacity.features.contains(feature))
    }
}

impl State {
    /// True if the cluster has enabled a feature, so that `apply` may act on it.
    pub fn has_feature(&self, feature: &str) -> bool {
        self.features.contains(feature)
    }

    /// The features that a node supports and the cluster has not enabled.
    pub fn pending_features(&self) -> BTreeSet<&str> {
        let capacities = self
            .nodes
            .values()
            .filter_map(|node| node.capacity.as_ref());
        let all = capacities.flat_map(|capacity| capacity.features.difference(&self.features));
        all.map(String::as_str).collect()
    }

    /// The nodes whose agents are known to lack a feature.
    pub fn lacking(&self, feature: &str) -> impl Iterator<Item = &Node> {
        let nodes = self.nodes.values().map(|node| &**node);
        nodes.filter(|node| node.supports(feature) == Some(false))
    }

    /// The nodes that keep the cluster from enabling a feature: those that lack it, or else those that have not
    /// reported.
    pub fn nodes_without(&self, feature: &str) -> Vec<&Node> {
        let mut nodes: Vec<&Node> = self.lacking(feature).collect();
        if nodes.is_empty() {
            let all = self.nodes.values().map(|node| &**node);
            nodes.extend(all.filter(|node| node.supports(feature).is_none()));
        }
        nodes
    }

    /// The command that enables the features that all nodes support. `None` if there are none.
    pub fn next_upgrade(&self) -> Option<Command> {
        let pending = self.pending_features().into_iter();
        let common = pending.filter(|feature| self.nodes_without(feature).is_empty());
        let features: FeatureSet = common.map(str::to_owned).collect();
        (!features.is_empty()).then(|| EnableFeatures { features }.into())
    }
}
