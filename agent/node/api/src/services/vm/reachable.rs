//! Refuses requests whose files cannot be reached. They would otherwise wait until a node returns.

use std::time::Duration;

use client::failure::chain;
use domain::{
    Actor, CreateVm, Fork, ForkSource, Holding, NodeId, ObjectKind, Problem, Rejection, Serving,
    State, Unknown, Vm, names,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    calls::cluster_access::ClusterAccess,
    errors::{ApiError, invalid},
};

/// How long a request waits for an offline node, or for the bucket. An agent restarts in less.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between two looks at the heartbeats.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Leaves an unknown source to the command, and a failing bucket to the fork's download.
pub(crate) async fn check_fork(
    cluster: &ClusterAccess,
    by: &Actor,
    command: &Fork,
) -> Result<(), ApiError> {
    if let ForkSource::Snapshot { snapshot, vm } = &command.source
        && let Ok(found) = names::snapshot_of(&cluster.state(), by, snapshot, vm.as_deref())
        && let Some(node) = awaited_holder(cluster, Holding::Snapshot(found.id)).await
    {
        return Err(refusal(
            cluster,
            node,
            ObjectKind::Snapshot,
            snapshot,
            &command.serving,
        ));
    }
    Ok(())
}

/// Leaves an unknown image to the command.
pub(crate) async fn check_create(
    cluster: &ClusterAccess,
    by: &Actor,
    command: &CreateVm,
) -> Result<(), ApiError> {
    let state = cluster.state();
    if let Some(group) = &command.group {
        check_addresses_are_known(&state, by, group)?;
    }
    let Ok(image) = names::image(&state, by, &command.image) else {
        return Ok(());
    };

    if let Some(node) = awaited_holder(cluster, Holding::Image(image.id)).await {
        return Err(refusal(
            cluster,
            node,
            ObjectKind::Image,
            &command.image,
            &command.serving,
        ));
    }
    if image.is_in_bucket
        && image
            .nodes
            .iter()
            .all(|node| cluster.heartbeats.is_offline(*node))
    {
        return check_bucket(cluster, ObjectKind::Image, &command.image).await;
    }
    Ok(())
}

/// A VM that a restored backup lacks may be a member, and a new one would take over its address.
fn check_addresses_are_known(state: &State, by: &Actor, group: &str) -> Result<(), ApiError> {
    let members = names::group(state, by, group).unwrap_or_default();
    let mut own = members
        .iter()
        .filter(|member| member.ownership.owner == by.owner);
    if own.any(|member| {
        state
            .unknown_on(member.node)
            .any(|object| matches!(object, Unknown::Vm(_)))
    }) {
        return Err(invalid(
            "group",
            "is on a node with VMs that the restored backup lacks, and one may have the next address: see `fpagent doctor` there",
        ));
    }
    Ok(())
}

/// Checks that the node of a suspended VM has its files, or can fetch them.
pub(crate) async fn check_suspension(
    cluster: &ClusterAccess,
    state: &State,
    vm: &Vm,
) -> Result<(), ApiError> {
    let Some(snapshot) = state
        .suspension_of(vm)
        .filter(|snapshot| !snapshot.nodes.contains(&vm.node))
    else {
        return Ok(());
    };

    if let Some(node) = awaited_holder(cluster, Holding::Snapshot(snapshot.id)).await {
        return Err(refusal(
            cluster,
            node,
            ObjectKind::Vm,
            &vm.name,
            &vm.serving,
        ));
    }

    if snapshot.is_in_bucket
        && snapshot
            .nodes
            .iter()
            .all(|node| cluster.heartbeats.is_offline(*node))
    {
        return check_bucket(cluster, ObjectKind::Vm, &vm.name).await;
    }
    Ok(())
}

/// An offline node without which `object` cannot be used, and which has not returned within [`TIMEOUT`].
async fn awaited_holder(cluster: &ClusterAccess, object: Holding) -> Option<NodeId> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let node = cluster
            .state()
            .awaited_holder(object, &cluster.heartbeats.online()?)?;
        if Instant::now() >= deadline {
            return Some(node);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn check_bucket(
    cluster: &ClusterAccess,
    kind: ObjectKind,
    name: &str,
) -> Result<(), ApiError> {
    let cause = match timeout(TIMEOUT, async { cluster.bucket()?.owner().await }).await {
        Ok(Ok(Some(_))) => return Ok(()),
        Ok(Ok(None)) => store::BucketError::Unclaimed.to_string(),
        Ok(Err(error)) => chain(&error),
        Err(_) => format!("no answer within {} s", TIMEOUT.as_secs()),
    };
    Err(ApiError::WorkFailed(format!(
        "{kind} {name:?} is only in the store, which cannot be read: {cause}; see `fpagent store show`"
    )))
}

fn refusal(
    cluster: &ClusterAccess,
    node: NodeId,
    kind: ObjectKind,
    name: &str,
    serving: &Serving,
) -> ApiError {
    // The gateway would repeat an `UNAVAILABLE` call for half a minute. Maps need that code to wait for the node.
    if serving.sandbox.is_some() {
        return Rejection::WrongState {
            kind,
            name: name.to_owned(),
            problem: Problem::CopiesOffline {
                nodes: vec![cluster.state().node_name(node)],
            },
        }
        .into();
    }
    ApiError::NodeOffline {
        node: cluster.state().node_name(node),
        problem: format!(
            "it is offline, and no other node that is online has the files of {kind} {name:?}"
        ),
    }
}
