//! Nodes: lists, labels, cordons, drains and removes them.

pub(crate) mod leave;

use std::{collections::BTreeSet, time::Duration};

use common::cluster::heartbeats::OFFLINE_AFTER;
use domain::{
    Actor, CordonNode, DeleteNode, DrainNode, LabelNode, NodeId, ObjectKind, Problem, Rejection,
    RequestKey, Response as Outcome, State, names,
};
use proto::v1::{
    CordonNodeRequest, DeleteNodeRequest, DeleteNodeResponse, DrainNodeRequest, GetNodeRequest,
    LabelNodeRequest, LeaveNodeRequest, LeaveNodeResponse, ListNodesRequest, ListNodesResponse,
    Node, NodeRoom, node_service_server::NodeService,
};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Request, Status};
use trust::audit;

use crate::{
    calls::{
        call::{asked, request_key, unexpected},
        cluster_access::ClusterAccess,
    },
    convert,
    errors::ApiError,
    parts::from_node,
};

/// Interval at which the online nodes and the voters are checked again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

from_node! {
    /// Implements `NodeService`.
    NodeApi {
        cluster: ClusterAccess,
    }
}

impl NodeService for NodeApi {
    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<ListNodesResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let mut nodes: Vec<_> = state
            .nodes
            .values()
            .map(|node| self.node_message(&state, &by, node))
            .collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(ListNodesResponse { nodes })
    }

    async fn get_node(&self, request: Request<GetNodeRequest>) -> Result<Node, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let node = names::node(&state, &request.into_inner().node).map_err(ApiError::from)?;
        Ok(self.node_message(&state, &by, node))
    }

    async fn label_node(&self, request: Request<LabelNodeRequest>) -> Result<Node, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let set = request.set;
        let command = LabelNode {
            node: request.node,
            set,
            remove: request.remove,
        }
        .into();
        Ok(self.changed_node(&by, self.cluster.change(&by, key, command, deadline).await?)?)
    }

    async fn cordon_node(&self, request: Request<CordonNodeRequest>) -> Result<Node, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = CordonNode {
            node: request.node,
            schedulable: request.schedulable,
        }
        .into();
        Ok(self.changed_node(&by, self.cluster.change(&by, key, command, deadline).await?)?)
    }

    async fn drain_node(&self, request: Request<DrainNodeRequest>) -> Result<Node, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let (voters, silent) = self.voters_for_drain(&request, deadline).await?;
        let command = DrainNode {
            node: request.node,
            voters,
            silent,
            force: request.force,
            rest: request.suspend,
            deadline: None,
        }
        .into();
        Ok(self.changed_node(&by, self.cluster.change(&by, key, command, deadline).await?)?)
    }

    async fn delete_node(
        &self,
        request: Request<DeleteNodeRequest>,
    ) -> Result<DeleteNodeResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("node {}", request.node));
        let key = request_key(&request, |request| &mut request.request_id);

        // In a repeated request, the named node is already gone: skip the check.
        let state = self.cluster.read(deadline).await?;
        if !self.cluster.is_repeated(&by, &key) {
            self.check_majority_without(&request.node, deadline).await?;

            // The command itself refuses a node that is still needed. One that is offline has no files to offer.
            let node = names::node(&state, &request.node).map_err(ApiError::from)?;
            if !request.force
                && !self.cluster.heartbeats.is_offline(node.id)
                && leave::check_dispensable(&self.cluster, &state, node).is_ok()
            {
                leave::confirm_store(&self.cluster, &state, node).await?;
            }
        }

        let command = DeleteNode {
            node: request.node,
            force: request.force,
        };
        Ok(self.remove(&by, key, command, deadline).await?)
    }

    async fn leave_node(
        &self,
        request: Request<LeaveNodeRequest>,
    ) -> Result<LeaveNodeResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("node {}", request.node));
        let key = leave::drain_key(&request);
        let within = leave::time_limit(request.within_ms)?;

        let before = self.cluster.read(deadline).await?;
        let id = leave::begin(&self.cluster, &by, &key, &request.node, within, deadline).await?;
        // Any obstacle may pass: unsaved data, an election, or a voter that restarts.
        while let Err(obstacle) = self.try_leave(&by, id, deadline).await {
            if let Some(error) = leave::gives_up(&self.cluster, id, obstacle, deadline) {
                return Err(error.into());
            }
            sleep(leave::POLL_INTERVAL).await;
        }

        // Somebody else may have removed the node by force, so there can be losses to report.
        let removed = self.await_removal(id, deadline).await?;
        Ok(leave::report(&before, &self.cluster.state(), removed))
    }
}

fn lost_volumes(state: &State, node: NodeId) -> Vec<String> {
    let lost = domain::VolumeLocation::Lost { node };
    state
        .volumes
        .values()
        .filter(|volume| volume.location == lost)
        .map(|volume| volume.name.clone())
        .collect()
}

/// Names of the VMs that the removal of `node` has set back to a saved state.
fn rolled_back_vms(state: &State, node: NodeId, removed_at: domain::Millis) -> Vec<String> {
    let vms = state.vms.by_name();
    vms.filter(|vm| {
        vm.restored
            .as_ref()
            .is_some_and(|last| last.from == node && last.at == removed_at)
    })
    .map(|vm| vm.name.clone())
    .collect()
}

impl NodeApi {
    /// Removes a node, and reports what was lost with it.
    async fn remove(
        &self,
        by: &Actor,
        key: RequestKey,
        command: DeleteNode,
        deadline: Instant,
    ) -> Result<DeleteNodeResponse, ApiError> {
        let id = match self
            .cluster
            .change(by, key, command.into(), deadline)
            .await?
        {
            Outcome::DeletedNode(id) => id,
            other => return Err(unexpected(other)),
        };
        self.await_removal(id, deadline).await
    }

    /// Removes a node that leaves, if nothing is lost by that. Also succeeds if the node has been removed already.
    async fn try_leave(&self, by: &Actor, id: NodeId, deadline: Instant) -> Result<(), ApiError> {
        // A removed node cannot read from the leader any more.
        if self.cluster.state().was_removed(id) {
            return Ok(());
        }

        let state = self.cluster.read(deadline).await?;
        let node = names::node_with_id(&state, id)?;
        if node.deadline().is_none() {
            let problem = format!(
                "node {} stays: it was uncordoned, or drained anew",
                node.name
            );
            return Err(ApiError::WorkFailed(problem));
        }
        leave::check_dispensable(&self.cluster, &state, node)?;
        leave::confirm_store(&self.cluster, &state, node).await?;
        self.check_majority_without(&node.name, deadline).await?;

        // Without a request id, because the state would repeat a refusal.
        let removal = DeleteNode {
            node: node.name.clone(),
            force: false,
        };
        self.cluster
            .change_repeatable(by, removal.into(), deadline)
            .await
            .map(drop)
    }

    /// Waits until the host of a removed node can be switched off, and reports what was lost with it.
    async fn await_removal(
        &self,
        id: NodeId,
        deadline: Instant,
    ) -> Result<DeleteNodeResponse, ApiError> {
        let removed = self.cluster.state().removed.get(&id).cloned();
        let removed = removed.ok_or_else(|| {
            ApiError::WorkFailed(format!(
                "node {id} has been removed, but its record has given way to those of later removals; `fpagent events` \
                 shows what was lost with it"
            ))
        })?;
        tracing::info!(node = id, name = removed.name, "a node was removed");

        self.until_let_go(id, &removed.name, deadline).await?;
        Ok(DeleteNodeResponse {
            rolled_back_vms: rolled_back_vms(&self.cluster.state(), id, removed.removed_at),
            id,
            name: removed.name.clone(),
            vms: removed.vms.values().map(|vm| vm.name.clone()).collect(),
            snapshots: removed.snapshots.values().cloned().collect(),
            images: removed.images.values().cloned().collect(),
            volumes: lost_volumes(&self.cluster.state(), id),
        })
    }

    /// Refuses to remove a node if no majority of the other voters would be online. Right after an election no node
    /// counts as online yet: waits for up to [`OFFLINE_AFTER`].
    async fn check_majority_without(&self, node: &str, deadline: Instant) -> Result<(), ApiError> {
        let timeout = deadline.min(Instant::now() + OFFLINE_AFTER);
        loop {
            let state = self.cluster.read(deadline).await?;
            let node = names::node(&state, node)?;
            let online = self.cluster.heartbeats.online().unwrap_or_default();
            let voters = self.cluster.raft.status().voters;
            let Some(away) = away_without(&state, node.id, &voters, &online) else {
                return Ok(());
            };

            if Instant::now() >= timeout {
                let name = node.name.clone();
                let problem = format!(
                    "cannot be removed now: without it no majority of the voters would be online ({} away: start the \
                     agents there, or remove those nodes first)",
                    match away.len() {
                        1 => format!("node {} is", away[0]),
                        _ => format!("nodes {} are", away.join(", ")),
                    }
                );
                return Err(Rejection::WrongState {
                    kind: ObjectKind::Node,
                    name,
                    problem: Problem::text(problem),
                }
                .into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the voters, and those of them that are offline. Right after an election no node counts as online yet: if
    /// only that would cause a refusal of the drain, waits for up to [`OFFLINE_AFTER`].
    async fn voters_for_drain(
        &self,
        request: &DrainNodeRequest,
        deadline: Instant,
    ) -> Result<(Vec<NodeId>, Vec<NodeId>), ApiError> {
        let timeout = deadline.min(Instant::now() + OFFLINE_AFTER);
        loop {
            let state = self.cluster.read(deadline).await?;
            let node = names::node(&state, &request.node)?;
            let online = self.cluster.heartbeats.online().unwrap_or_default();
            let voters: Vec<NodeId> = self.cluster.raft.status().voters.into_iter().collect();
            let silent: Vec<NodeId> = voters
                .iter()
                .copied()
                .filter(|voter| !online.contains(voter))
                .collect();

            let is_refused = state.check_drain(node, &voters, &silent).is_err();
            // `check_drain` accepts a node that is already drained.
            let by_silence = is_refused && state.check_drain(node, &voters, &[]).is_ok();
            if request.force || !by_silence || Instant::now() >= timeout {
                return Ok((voters, silent));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a removed node has left the voters and another node leads. Only then can its host be switched off.
    async fn until_let_go(
        &self,
        node: NodeId,
        name: &str,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let let_go = async {
            if node == self.cluster.here() {
                return self.cluster.raft.removed(node).await;
            }
            loop {
                let status = self.cluster.raft.status();
                let is_led = status.leader.is_some_and(|leader| leader != node);
                if is_led && !status.changing && !status.voters.contains(&node) {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout_at(deadline, let_go)
            .await
            .map_err(|_| ApiError::Pending {
                what: format!(
                    "node {name} was removed, but the change of voters (keep its agent running until it is complete)"
                ),
                operation: None,
            })
    }

    fn node_message(&self, state: &State, by: &Actor, node: &domain::Node) -> Node {
        let mut message = convert::node(
            state,
            by,
            node,
            self.cluster.heartbeats.online().as_ref(),
            &self.cluster.raft.status(),
        );
        message.queued_requests = self.cluster.queued_on(message.id);
        let candidates = self.cluster.heartbeats.candidates().unwrap_or_default();
        let own = candidates
            .iter()
            .find(|candidate| candidate.node == node.id);
        message.room = own.and_then(|own| own.room).map(|room| NodeRoom {
            free_memory_bytes: u64::from(room.memory_mib) << 20,
            free_disk_bytes: u64::from(room.disk_mib) << 20,
            promised_memory_bytes: state.vms.load_of(node.id).promised_bytes(),
        });
        message
    }

    fn changed_node(&self, by: &Actor, outcome: Outcome) -> Result<Node, ApiError> {
        let Outcome::Node(id) = outcome else {
            return Err(unexpected(outcome));
        };
        let state = self.cluster.state();
        let node = names::node_with_id(&state, id)?;
        Ok(self.node_message(&state, by, node))
    }
}

/// Returns the names of the nodes that are offline if no majority of the voters would be online without `node`. A
/// learner that is online takes the place of a removed voter.
fn away_without(
    state: &State,
    node: NodeId,
    voters: &BTreeSet<NodeId>,
    online: &BTreeSet<NodeId>,
) -> Option<Vec<String>> {
    let others = state
        .nodes
        .values()
        .filter(|other| other.id != node && (other.can_vote() || voters.contains(&other.id)));
    let (present, away): (Vec<_>, Vec<_>) = others.partition(|other| online.contains(&other.id));
    // For the last node, the replicated state returns the error.
    if present.is_empty() && away.is_empty() {
        return None;
    }

    let present_voters = present
        .iter()
        .filter(|other| voters.contains(&other.id))
        .count();
    let away_voters = away
        .iter()
        .filter(|other| voters.contains(&other.id))
        .count();
    let has_stand_in = voters.contains(&node) && present.len() > present_voters;
    if present_voters + usize::from(has_stand_in) > away_voters {
        return None;
    }
    Some(away.iter().map(|other| other.name.clone()).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns a state with the nodes 1 to `count`, named n1, n2 and so on.
    fn state(count: u64) -> State {
        let mut state = State::new();
        for id in 1..=count {
            let node = domain::Node::new(id, &format!("n{id}"), "h:1", 1);
            state.nodes.insert(id, Arc::new(node));
        }
        state
    }

    #[test]
    fn a_majority_of_the_voters_that_are_left_must_be_online() {
        let away = |count, node, voters: &[u64], online: &[u64]| {
            let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
            away_without(&state(count), node, &set(voters), &set(online))
        };
        let names = |names: &[&str]| Some(names.iter().map(|&name| name.to_owned()).collect());
        assert_eq!(away(3, 2, &[1, 2, 3], &[1, 2, 3]), None);
        assert_eq!(
            away(3, 3, &[1, 2, 3], &[1, 2]),
            None,
            "the removed node is offline"
        );
        assert_eq!(away(3, 2, &[1, 2, 3], &[1, 2]), names(&["n3"]));
        assert_eq!(
            away(4, 2, &[1, 2, 3], &[1, 2, 4]),
            None,
            "node 4 takes the place of node 2"
        );
        assert_eq!(
            away(4, 4, &[1, 2, 3], &[1, 2]),
            None,
            "the removed node has no vote"
        );
        assert_eq!(away(2, 1, &[1], &[1, 2]), None);
        assert_eq!(away(2, 1, &[1], &[1]), names(&["n2"]));
        let five = &[1, 2, 3, 4, 5];
        assert_eq!(away(5, 5, five, &[1, 2, 3]), None);
        assert_eq!(away(5, 3, five, &[1, 2, 3]), names(&["n4", "n5"]));
    }
}
