//! Detects agents that are too old for an option. Such an agent would ignore the option's field in the request.

use std::time::Duration;

use client::{ask, failure::Failure};
use domain::{
    features::{CHECKPOINTS, COPY_OWNERS, EPHEMERAL_NODES, ISOLATION, SCREENS, VOLUMES},
    version::THIRD,
};
use proto::v1::{ListNodesRequest, Node};
use tokio::time::{Instant, sleep};

use crate::context::Context;

/// Time that the nodes of a new or just upgraded cluster get to report their features.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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

/// Fails unless all agents know `token create --ephemeral`.
pub(crate) async fn require_ephemeral_nodes(context: &Context) -> Result<(), Failure> {
    require(context, EPHEMERAL_NODES, "--ephemeral needs").await
}

/// Fails unless all agents know checkpoints, and forks that only read their volumes.
pub(crate) async fn require_checkpoints(context: &Context) -> Result<(), Failure> {
    require(context, CHECKPOINTS, "checkpoints and --in-fork need").await
}

/// `subject` begins the sentence of the failure.
async fn require(context: &Context, feature: &str, subject: &str) -> Result<(), Failure> {
    let reach = context.reach()?;
    let deadline = Instant::now() + REPORT_TIMEOUT;

    let problem = loop {
        let listed = ask!(reach, nodes.list_nodes, ListNodesRequest {})?;
        match support(feature, &listed.nodes) {
            Support::Complete => return Ok(()),
            Support::Lacking(nodes) => {
                break format!("{subject} a newer agent on {}", nodes.join(", "));
            }
            Support::Unknown if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            Support::Unknown => break format!("{subject} all agents to report their features"),
        }
    };

    Err(Failure::refused(
        problem,
        "upgrade and start the agents of all nodes, or leave out the option",
    ))
}

/// Whether the agents of a cluster support a feature.
#[derive(Debug, PartialEq, Eq)]
enum Support<'a> {
    Complete,
    /// The agents of these nodes are too old.
    Lacking(Vec<&'a str>),
    /// A node has last reported in stored format 1 or 2, which cannot carry features. Every new cluster begins so.
    Unknown,
}

fn support<'a>(feature: &str, nodes: &'a [Node]) -> Support<'a> {
    let mut outdated = Vec::new();
    let mut is_unknown = false;
    for node in nodes {
        // A node that has never started answers no request.
        let Some(capacity) = &node.capacity else {
            continue;
        };

        if capacity.newest_version >= THIRD && capacity.features.is_empty() {
            is_unknown = true;
        } else if !capacity.features.iter().any(|known| known == feature) {
            outdated.push(node.name.as_str());
        }
    }

    if !outdated.is_empty() {
        Support::Lacking(outdated)
    } else if is_unknown {
        Support::Unknown
    } else {
        Support::Complete
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::NodeCapacity;

    use super::*;

    fn node(name: &str, newest_version: u32, feature: Option<&str>) -> Node {
        Node {
            name: name.into(),
            capacity: Some(NodeCapacity {
                newest_version,
                features: Vec::from_iter(feature.map(String::from)),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_started_node_without_the_feature_is_outdated() {
        let joining = Node::default();
        let mut nodes = vec![node("new", THIRD, Some(VOLUMES)), joining];
        assert_eq!(support(VOLUMES, &nodes), Support::Complete);

        nodes.push(node("old", THIRD, Some("egress")));
        assert_eq!(support(VOLUMES, &nodes), Support::Lacking(vec!["old"]));
    }

    #[test]
    fn a_node_that_has_yet_to_report_its_features_is_not_outdated() {
        let mut nodes = vec![node("new", THIRD, None)];
        assert_eq!(support(VOLUMES, &nodes), Support::Unknown);

        nodes.push(node("old", THIRD - 1, None));
        assert_eq!(support(VOLUMES, &nodes), Support::Lacking(vec!["old"]));
    }
}
