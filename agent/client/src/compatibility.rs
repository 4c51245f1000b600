//! Detects agents that are too old for a field of a request, and would ignore it. Every call of a [`crate::reach::Reach`]
//! passes this check; the `.proto` files say which fields need it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use proto::{
    rpc::{FeatureCheck, Need},
    v1::{ListNodesRequest, Node, node_service_client::NodeServiceClient},
};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::gateway::Connection;

/// Time that the nodes of a new or just upgraded cluster get to report their features.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first stored format whose reports carry features.
const THIRD: u32 = 3;

/// Asks one agent for the features of all. A feature is never lost again, so each is asked for once.
#[derive(Debug)]
struct AgentFeatures {
    agent: Connection,
    confirmed: Mutex<BTreeSet<&'static str>>,
}

pub(crate) fn check_through(agent: &Connection) -> Arc<dyn FeatureCheck> {
    Arc::new(AgentFeatures {
        agent: agent.clone(),
        confirmed: Mutex::default(),
    })
}

impl FeatureCheck for AgentFeatures {
    fn require(&self, need: Need) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            let mut confirmed = self.confirmed.lock().await;
            if !confirmed.contains(need.feature) {
                self.confirm(need).await?;
                confirmed.insert(need.feature);
            }
            Ok(())
        })
    }
}

impl AgentFeatures {
    async fn confirm(&self, Need { field, feature }: Need) -> Result<(), Status> {
        let mut client =
            NodeServiceClient::new(self.agent.clone()).max_decoding_message_size(usize::MAX);
        let deadline = Instant::now() + REPORT_TIMEOUT;

        let missing = loop {
            let listed = client.list_nodes(ListNodesRequest {}).await?.into_inner();
            match support(feature, &listed.nodes) {
                Support::Complete => return Ok(()),
                Support::Lacking(nodes) => break format!("a newer agent on {}", nodes.join(", ")),
                Support::Unknown if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Support::Unknown => break "all agents to report their features".to_owned(),
            }
        };

        let hint = "upgrade and start the agents of all nodes, or leave out the option";
        let details = ErrorDetails::with_error_info(
            "NOT_SUPPORTED",
            "forkypig",
            [("hint".to_owned(), hint.to_owned())],
        );
        let problem = format!("the option `{field}` needs {missing}");
        Err(Status::with_error_details(
            Code::FailedPrecondition,
            problem,
            details,
        ))
    }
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

    const VOLUMES: &str = "volumes";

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
