//! The steps of `LeaveNode` before and after the removal. The node itself moves, suspends and copies: see
//! `control::reconcile::draining`.

use std::time::Duration;

use domain::{
    Actor, DeleteNode, DrainNode, Millis, NodeId, Power, RequestKey, Response, State, names,
};
use proto::v1::{DeleteNodeResponse, LeaveNodeResponse};
use sha2::{Digest as _, Sha256};
use storage::blobs::hex;
use tokio::time::{Instant, sleep};

use super::{
    call::unexpected,
    cluster_access::ClusterAccess,
    errors::{ApiError, invalid},
};

const DEFAULT_TIME: Duration = Duration::from_secs(120);
const MIN_TIME: Duration = Duration::from_secs(5);
/// Fits into the longest deadline of a call.
const MAX_TIME: Duration = Duration::from_secs(50 * 60);
/// The end of the time limit is reserved for the removal.
const REMOVAL_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether everything of a node is safe elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Evacuation {
    Complete,
    Incomplete,
}

pub(super) fn time_limit(within_ms: u64) -> Result<Duration, ApiError> {
    match Duration::from_millis(within_ms) {
        Duration::ZERO => Ok(DEFAULT_TIME),
        time if (MIN_TIME..=MAX_TIME).contains(&time) => Ok(time),
        _ => Err(invalid(
            "withinMs",
            "must be between 5 seconds and 50 minutes",
        )),
    }
}

/// Starts the drain. A repeated request keeps its first deadline.
pub(super) async fn begin(
    cluster: &ClusterAccess,
    by: &Actor,
    key: &RequestKey,
    node: &str,
    within: Duration,
    deadline: Instant,
) -> Result<NodeId, ApiError> {
    // A node that cannot be removed must not suspend its VMs.
    let removal = DeleteNode {
        node: node.to_owned(),
        force: true,
    };
    cluster.try_out(by, None, removal.into())?;

    let key = RequestKey {
        id: hex(&Sha256::digest(&key.id)),
        body: key.body,
    };
    let drain = DrainNode {
        node: node.to_owned(),
        // The removal replaces a voter before its host is switched off.
        voters: Vec::new(),
        silent: Vec::new(),
        force: true,
        rest: false,
        deadline: Some(cluster.now() + (within - REMOVAL_TIME).as_millis() as Millis),
    };
    match cluster.change(by, key, drain.into(), deadline).await? {
        Response::Node(id) => Ok(id),
        other => Err(unexpected(other)),
    }
}

/// Waits until the node is no longer needed, or its time is over.
pub(super) async fn wait(
    cluster: &ClusterAccess,
    id: NodeId,
    deadline: Instant,
) -> Result<Evacuation, ApiError> {
    loop {
        let state = cluster.read(deadline).await?;
        let node = names::node_with_id(&state, id)?;
        let name = node.name.clone();
        let Some(end) = node.drain.as_ref().and_then(|drain| drain.deadline) else {
            return Err(ApiError::WorkFailed(format!(
                "node {name} stays: it was uncordoned, or drained anew"
            )));
        };

        let online = cluster.heartbeats.online().unwrap_or_default();
        if state.is_dispensable(id, &online) {
            return Ok(Evacuation::Complete);
        }
        if cluster.now() >= end {
            // A node that sees its removal ends its guests. An offline one might keep running them.
            if online.contains(&id) {
                return Ok(Evacuation::Incomplete);
            }
            let problem = format!(
                "it still has VMs or last copies; if its host is gone, use `fpagent node rm --force {name}`"
            );
            return Err(ApiError::NodeOffline {
                node: name,
                problem,
            });
        }

        if Instant::now() + REMOVAL_TIME >= deadline {
            let what = format!("the drain of node {name} (repeat the request to remove the node)");
            return Err(ApiError::Pending {
                what,
                operation: None,
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Says what has become of the VMs that the node had in the state `before`.
pub(super) fn report(
    before: &State,
    state: &State,
    removed: DeleteNodeResponse,
) -> LeaveNodeResponse {
    let mut response = LeaveNodeResponse::default();
    for then in before.vms.of(removed.id) {
        let saved = state
            .vms
            .get(&then.id)
            .filter(|vm| vm.restored == then.restored);
        match saved {
            Some(vm) if vm.power == Power::Suspended && then.power != Power::Suspended => {
                response.suspended_vms.push(vm.name.clone())
            }
            Some(vm) => response.moved_vms.push(vm.name.clone()),
            None => {}
        }
    }

    response.removed = Some(removed);
    response
}
