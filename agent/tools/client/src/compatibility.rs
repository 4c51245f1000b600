//! Detects agents that are too old for a field of a request, and would ignore it. Every call of a [`crate::reach::Reach`]
//! passes this check; the `.proto` files say which fields need it.

use std::{collections::BTreeSet, sync::Arc};

use futures::future::BoxFuture;
use proto::{
    rpc::{FeatureCheck, Need},
    v1::{ListNodesRequest, Node, node_service_client::NodeServiceClient},
};
use tokio::sync::Mutex;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::gateway::Connection;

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
        let nodes = client
            .list_nodes(ListNodesRequest {})
            .await?
            .into_inner()
            .nodes;
        let outdated = lacking(feature, &nodes);
        if outdated.is_empty() {
            return Ok(());
        }

        let hint = "upgrade and start the agents of all nodes, or leave out the option";
        let details = ErrorDetails::with_error_info(
            "NOT_SUPPORTED",
            "forkypig",
            [("hint".to_owned(), hint.to_owned())],
        );
        let problem = format!(
            "the option `{field}` needs a newer agent on {}",
            outdated.join(", ")
        );
        Err(Status::with_error_details(
            Code::FailedPrecondition,
            problem,
            details,
        ))
    }
}

/// Returns the names of the nodes without a feature. A node that has never started does not count: it answers no request.
fn lacking<'a>(feature: &str, nodes: &'a [Node]) -> Vec<&'a str> {
    let outdated = nodes.iter().filter(|node| {
        node.capacity
            .as_ref()
            .is_some_and(|capacity| !capacity.features.iter().any(|known| known == feature))
    });
    outdated.map(|node| node.name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use proto::v1::NodeCapacity;

    use super::*;

    #[test]
    fn only_a_started_node_without_the_feature_is_outdated() {
        let node = |name: &str| Node {
            name: name.into(),
            capacity: Some(NodeCapacity {
                features: vec![name.into()],
                ..Default::default()
            }),
            ..Default::default()
        };
        let nodes = [node("new"), Node::default(), node("old")];
        assert_eq!(lacking("new", &nodes), ["old"]);
    }
}
