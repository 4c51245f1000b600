//! Timed tasks of the leader: deletes expired objects, and gives the work, the snapshot copies and the maps of silent
//! nodes to others. Fails the operations that no other node can take over.

use std::{sync::Arc, time::Duration};

use common::cluster::heartbeats::OFFLINE_AFTER;
use domain::{
    CloseParts, Command, Expire, Holding, NodeId, PlaceCopies, PlaceMap, ReassignResume,
    ReassignVms, State,
};
use futures::future::join_all;
use os::ticks::next_tick;
use tokio::time::Instant;

use super::dead_nodes;
use crate::node::Node;

/// Interval between two checks.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a resume waits for the only node with its files. An agent restarts in less, also on a busy host.
const RESTART_TIME: Duration = Duration::from_secs(10);
/// Time limit for a proposal. The next check repeats what failed.
const TIMEOUT: Duration = Duration::from_secs(5);
/// For this long after an election or an outage nothing expires, because no lease could be renewed meanwhile.
const GRACE: Duration = Duration::from_secs(10);

/// Performs the timed tasks while this node is the leader. Runs until the agent ends.
pub async fn run(node: Arc<Node>) {
    let mut leads_since = None;
    let mut last_quorum = Instant::now();
    let mut last_outage = Instant::now();
    loop {
        tokio::select! {
            () = node.cancel.cancelled() => return,
            () = next_tick(PAUSE) => {}
        }
        if node.cluster.raft.status().leader != Some(node.cluster.here()) {
            leads_since = None;
            continue;
        }
        let since = *leads_since.get_or_insert_with(Instant::now);
        // A leader can outlast the loss of its majority. One bad check on a busy host is no outage.
        if node.cluster.has_quorum() {
            last_quorum = Instant::now();
        } else if last_quorum.elapsed() >= 2 * PAUSE {
            last_outage = Instant::now();
        }
        // Callers wait for these, and a wrong guess about a node does no harm.
        let reassignments = started_elsewhere(&node, since).into_iter();
        join_all(reassignments.map(|command| propose(&node, command))).await;
        if since.elapsed() < GRACE {
            continue;
        }

        let state = node.cluster.state();
        if last_outage.elapsed() >= GRACE
            && !state.overdue(node.cluster.clock.cautious_now()).is_empty()
        {
            propose(&node, Expire.into()).await;
        }

        let silent_for = |id| node.cluster.heartbeats.absent_for(id, since);
        for command in waited_for_too_long(&state, node.settings.lost_after, silent_for) {
            propose(&node, command).await;
        }
        for command in driven_elsewhere(&node, &state, silent_for) {
            propose(&node, command).await;
        }
        if let Some(command) = copies_elsewhere(&node, &state, silent_for) {
            propose(&node, command).await;
        }
        dead_nodes::remove(&node, since).await;
    }
}

/// Replaces snapshot copies on nodes that have been silent for `lost_after`, where other nodes can take them.
fn copies_elsewhere(
    node: &Node,
    state: &State,
    silent_for: impl Fn(NodeId) -> Duration,
) -> Option<Command> {
    let mut lost: Vec<NodeId> = state.nodes.keys().copied().collect();
    lost.retain(|id| silent_for(*id) >= node.settings.lost_after);
    let candidates = node.candidates();
    let replaced = state.copies_to_replace(&candidates, &lost);
    (!replaced.is_empty()).then_some(PlaceCopies { candidates, lost }.into())
}

/// Reassigns the tentative VMs and resumes of offline nodes. This node has been the leader since `since`.
fn started_elsewhere(node: &Node, since: Instant) -> Vec<Command> {
    let state = node.cluster.state();
    let heartbeats = &node.cluster.heartbeats;
    let offline = state.nodes.keys().copied().filter(|id| {
        heartbeats.absent_for(*id, since) >= OFFLINE_AFTER && heartbeats.is_offline(*id)
    });

    let mut commands = Vec::new();
    for from in offline {
        let candidates = node.candidates();
        let operations = state.operations.values();
        for resume in
            operations.filter(|operation| operation.is_tentative() && operation.node == from)
        {
            // If no other node has the files, the reassignment fails the resume.
            let online = candidates.iter().map(|candidate| candidate.node).collect();
            if heartbeats.absent_for(from, since) < RESTART_TIME
                && state
                    .awaited_holder(Holding::Snapshot(resume.snapshot), &online)
                    .is_some()
            {
                continue;
            }

            let command = ReassignResume {
                operation: resume.id,
                from,
                reason: format!("node {} is offline", state.node_name(from)),
                is_offline: true,
                candidates: candidates.clone(),
            };
            commands.push(command.into());
        }

        if state.would_reassign(from, &candidates) {
            commands.push(ReassignVms { from, candidates }.into());
        }
    }
    commands
}

/// Assigns maps that the cluster places to new nodes, if their current node is lost, is being drained, or has released
/// the map.
fn driven_elsewhere(
    node: &Node,
    state: &State,
    silent_for: impl Fn(NodeId) -> Duration,
) -> Vec<Command> {
    let candidates = node.candidates();
    let maps = state.maps_to_place(node.cluster.now(), &candidates, |id| {
        silent_for(id) >= node.settings.lost_after
    });
    maps.into_iter()
        .map(|(map, epoch)| PlaceMap {
            map,
            epoch,
            candidates: candidates.clone(),
        })
        .map(Command::from)
        .collect()
}

/// Fails the parts of operations that wait for nodes that have been silent for `lost_after`.
fn waited_for_too_long(
    state: &State,
    lost_after: Duration,
    silent_for: impl Fn(NodeId) -> Duration,
) -> Vec<Command> {
    let lost = state.nodes.keys().filter_map(|node| {
        let silent = Some(silent_for(*node)).filter(|silent| *silent >= lost_after)?;
        let reason = format!(
            "node {} has not been heard of for {} s",
            state.node_name(*node),
            silent.as_secs()
        );
        let node = *node;
        (!state.parts_of(node).is_empty()).then_some(CloseParts { node, reason }.into())
    });
    lost.collect()
}

/// Proposes `command` once. If that fails, the next check repeats it.
async fn propose(node: &Node, command: Command) {
    match node
        .cluster
        .propose(None, command.clone(), Instant::now() + TIMEOUT)
        .await
    {
        Ok(_) => tracing::info!(?command, "carried out a timed task"),
        Err(error) => tracing::debug!(%error, "cannot carry out a timed task yet; trying again"),
    }
}
