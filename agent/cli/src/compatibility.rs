//! Detects agents that are too old for an option. Such an agent would ignore the option's field in the request.

use client::{ask, failure::Failure};
use domain::features::{COPY_OWNERS, ISOLATION, SCREENS, VOLUMES};
use proto::v1::{ListNodesRequest, Node};

use crate::context::Context;

/// Fails unless all agents know volumes, the sizes of forks, and rate limits. These came with one release.
pub(crate) async fn require_volumes_and_sizes(context: &Context) -> Result<(), Failure> {
    require(context, VOLUMES, "volumes, sizes and rate limits need").await
}

/// Fails unless all agents know `--nested`.
pub(crate) async fn require_isolation(context: &Context) -> Result<(), Failure> {
    require(context, ISOLATION, "--nested needs").await
}

/// Fails unless all agents know `--screen`, `--hardware` and `--cdrom`.
pub(crate) async fn require_screens(context: &Context) -> Result<(), Failure> {
    require(context, SCREENS, "screens, plain hardware and CDs need").await
}

/// Fails unless all agents know `cp --chown`.
pub(crate) async fn require_copy_owners(context: &Context) -> Result<(), Failure> {
    require(context, COPY_OWNERS, "--chown needs").await
}

/// `subject` begins the sentence of the failure.
async fn require(context: &Context, feature: &str, subject: &str) -> Result<(), Failure> {
    let reach = context.reach()?;
    let listed = ask!(reach, nodes.list_nodes, ListNodesRequest {})?;

    let outdated = nodes_without(feature, &listed.nodes);
    if outdated.is_empty() {
        return Ok(());
    }
    Err(Failure::refused(
        format!("{subject} a newer agent on {}", outdated.join(", ")),
        "upgrade and start the agents of all nodes, or leave out the option",
    ))
}

/// Leaves out nodes that have never started: they answer no request.
fn nodes_without<'a>(feature: &str, nodes: &'a [Node]) -> Vec<&'a str> {
    let mut names = Vec::new();
    for node in nodes {
        if let Some(capacity) = &node.capacity
            && !capacity.features.iter().any(|known| known == feature)
        {
            names.push(node.name.as_str());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use proto::v1::NodeCapacity;

    use super::*;

    fn node(name: &str, feature: Option<&str>) -> Node {
        Node {
            name: name.into(),
            capacity: feature.map(|feature| NodeCapacity {
                features: vec![feature.into()],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_started_node_without_the_feature_is_outdated() {
        let nodes = [
            node("new", Some(VOLUMES)),
            node("old", Some("egress")),
            node("joining", None),
        ];
        assert_eq!(nodes_without(VOLUMES, &nodes), ["old"]);
    }
}
