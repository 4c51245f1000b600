//! The steps of `LeaveNode` before and after the removal. The node itself moves, suspends and copies: see
//! `control::reconcile::draining`.
//!
//! A departure never removes a node by force. After a power failure, the VMs of a host wait for its return, and a notice
//! must not lose more than that.

use std::{collections::BTreeSet, time::Duration};

use control::reconcile::eviction::CheckedUploads;
use domain::{
    Actor, DeleteNode, DrainCopies, DrainNode, EventKind, Holding, Millis, Node, NodeId, Power,
    Problem, RequestKey, Response, State, Subject,
};
use proto::v1::{DeleteNodeResponse, LeaveNodeRequest, LeaveNodeResponse};
use sha2::{Digest as _, Sha256};
use storage::blobs::hex;
use tokio::time::Instant;

use crate::{
    calls::{
        call::{request_key, unexpected},
        cluster_access::ClusterAccess,
    },
    errors::{ApiError, invalid},
};

const DEFAULT_TIME: Duration = Duration::from_secs(120);
const MIN_TIME: Duration = Duration::from_secs(5);
/// Fits into the longest deadline of a call.
const MAX_TIME: Duration = Duration::from_secs(50 * 60);
/// The end of the time limit is reserved for the removal.
const REMOVAL_TIME: Duration = Duration::from_secs(3);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of objects that an error names.
const LISTED: usize = 20;

pub(crate) fn time_limit(within_ms: u64) -> Result<Duration, ApiError> {
    match Duration::from_millis(within_ms) {
        Duration::ZERO => Ok(DEFAULT_TIME),
        time if (MIN_TIME..=MAX_TIME).contains(&time) => Ok(time),
        _ => Err(invalid(
            "withinMs",
            "must be between 5 seconds and 50 minutes",
        )),
    }
}

/// The key under which a request starts its drain. A client that repeats the request passes only the time that is left,
/// so the key leaves that out.
pub(crate) fn drain_key(request: &LeaveNodeRequest) -> RequestKey {
    let timeless = LeaveNodeRequest {
        within_ms: 0,
        ..request.clone()
    };
    let key = request_key(&timeless, |request| &mut request.request_id);
    // The drain needs its own id, because the removal uses the id of the request.
    RequestKey {
        id: hex(&Sha256::digest(format!("drain for {}", key.id))),
        body: key.body,
    }
}

/// Starts the drain. A repeated request keeps its first deadline.
pub(crate) async fn begin(
    cluster: &ClusterAccess,
    by: &Actor,
    key: &RequestKey,
    node: &str,
    within: Duration,
    deadline: Instant,
) -> Result<NodeId, ApiError> {
    // A node that cannot be removed must not suspend its VMs.
    if !cluster.is_repeated(by, key) {
        let removal = DeleteNode {
            node: node.to_owned(),
            force: true,
        };
        cluster.try_out(by, None, removal.into())?;
    }

    let drain = DrainNode {
        node: node.to_owned(),
        // The removal replaces a voter before its host is switched off.
        voters: Vec::new(),
        silent: Vec::new(),
        force: true,
        rest: false,
        deadline: Some(cluster.now() + (within - REMOVAL_TIME).as_millis() as Millis),
    };
    match cluster
        .change(by, key.clone(), drain.into(), deadline)
        .await?
    {
        Response::Node(id) => Ok(id),
        other => Err(unexpected(other)),
    }
}

/// Says why the cluster still needs a node.
pub(crate) fn check_dispensable(
    cluster: &ClusterAccess,
    state: &State,
    node: &Node,
) -> Result<(), ApiError> {
    let online = cluster.heartbeats.online().unwrap_or_default();
    let dependents = state.dependents_of_node(node.id, &online);
    if dependents.is_empty() {
        return Ok(());
    }

    let name = &node.name;
    if !online.contains(&node.id) {
        let problem = format!(
            "it still has VMs or last copies; if its host is gone, use `fpagent node rm --force {name}`"
        );
        return Err(ApiError::NodeOffline {
            node: name.clone(),
            problem,
        });
    }
    Err(ApiError::NodeStays {
        node: name.clone(),
        unsaved: describe_unsaved(node, dependents),
    })
}

/// Asks the store for what only it will have once `node` is gone. The state may not know that a folder is not mounted,
/// or that files were lost. Lost files are uploaded again.
pub(crate) async fn confirm_store(
    cluster: &ClusterAccess,
    state: &State,
    node: &Node,
) -> Result<(), ApiError> {
    // A trial has put nothing there.
    if state
        .bucket
        .as_ref()
        .is_none_or(|bucket| bucket.settings.is_read_only)
    {
        return Ok(());
    }
    let stays = |holder: &NodeId| {
        *holder != node.id
            && !cluster.heartbeats.is_offline(*holder)
            && state
                .nodes
                .get(holder)
                .is_some_and(|other| !other.is_leaving())
    };
    let is_last = |object: &Holding| !state.holders_of(*object).into_iter().flatten().any(stays);
    let last: BTreeSet<_> = state.holdings_of(node.id).filter(is_last).collect();
    if last.is_empty() {
        return Ok(());
    }

    let unsaved = match CheckedUploads::default()
        .find_missing(cluster, state, last)
        .await
    {
        Ok(missing) if missing.is_empty() => return Ok(()),
        Ok(missing) => format!(
            "images or snapshots whose files the store has lost ({})",
            missing.len()
        ),
        Err(error) => format!("images or snapshots that the store does not confirm: {error}"),
    };
    Err(ApiError::NodeStays {
        node: node.name.clone(),
        unsaved,
    })
}

fn describe_unsaved(node: &Node, mut dependents: Vec<Problem>) -> String {
    if dependents.len() > LISTED {
        let count = dependents.split_off(LISTED).len();
        dependents.push(Problem::MoreDependents { count });
    }

    let mut parts = vec![Vec::from_iter(dependents.iter().map(Problem::to_string)).join(", ")];
    if let Some(drain) = &node.drain {
        if let DrainCopies::Failing(reason) = &drain.copies {
            parts.push(reason.clone());
        }
        parts.extend(drain.volumes_stay.clone());
    }
    parts.join("; ")
}

/// Returns the error with which a departure ends after it has met `obstacle`, or `None` while it has time left.
pub(crate) fn gives_up(
    cluster: &ClusterAccess,
    id: NodeId,
    obstacle: ApiError,
    deadline: Instant,
) -> Option<ApiError> {
    let state = cluster.state();
    let node = state.nodes.get(&id)?;
    if node.deadline().is_none_or(|end| end <= cluster.now()) {
        return Some(obstacle);
    }

    (Instant::now() + REMOVAL_TIME >= deadline).then(|| ApiError::Pending {
        what: format!(
            "the drain of node {} (repeat the request to remove the node)",
            node.name
        ),
        operation: None,
    })
}

/// Says what has become of the VMs of a removed node. `before` is the state when this call began. The events add what
/// happened during earlier attempts of the request.
pub(crate) fn report(
    before: &State,
    state: &State,
    removed: DeleteNodeResponse,
) -> LeaveNodeResponse {
    let events = Vec::from_iter(state.events.iter().map(|(_, event)| event));
    let events = events.into_iter().rev().take_while(|event| {
        (event.kind, event.subject) != (EventKind::NodeDraining, Subject::Node(removed.id))
    });

    let had_process = before.vms.of(removed.id).filter(|vm| vm.may_run());
    let mut ended = BTreeSet::from_iter(had_process.map(|vm| vm.id));
    let mut evacuated = BTreeSet::from_iter(before.vms.of(removed.id).map(|vm| vm.id));
    for event in events {
        let Subject::Vm(vm) = event.subject else {
            continue;
        };
        if event.is_move_from(&removed.name) {
            evacuated.insert(vm);
        } else if matches!(event.kind, EventKind::VmSuspended | EventKind::VmStopped)
            && event.node == removed.name
        {
            ended.insert(vm);
        }
    }

    let mut response = LeaveNodeResponse::default();
    for vm in evacuated.iter().filter_map(|id| state.vms.get(id)) {
        let name = vm.name.clone();
        match vm.power {
            _ if before
                .vms
                .get(&vm.id)
                .is_some_and(|then| then.restored != vm.restored) => {}
            Power::Suspended if ended.contains(&vm.id) => response.suspended_vms.push(name),
            Power::Stopped { .. } if ended.contains(&vm.id) => {
                response.moved_vms.push(name.clone());
                response.stopped_vms.push(name);
            }
            _ => response.moved_vms.push(name),
        }
    }

    response.removed = Some(removed);
    response
}
