//! Removal of this node from its cluster: how the agent learns of it, and how the agent shuts down.
//!
//! A running node sees its removal in its own copy of the state, and stays until the other nodes no longer need its
//! vote. A node that was offline is told by the first node that it calls.

use std::time::Duration;

use domain::{NodeId, VmId};
use tokio::time::{sleep, timeout};
use trust::identity::DataDir;
use vms::{VmHandle, command::VmCommand};

use crate::node::Node;

/// How long the processes of abandoned VMs may take to end.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the kernel may take to release a control group after its processes have ended.
const LET_GO: Duration = Duration::from_secs(2);

/// Returns once this node was removed from the cluster and is no longer needed. The result is the node that said so, or
/// `None` if this node saw its removal in the replicated state.
pub async fn learned(node: &Node) -> Option<NodeId> {
    let mut removed = node.cluster.peers.removed();
    let reported = async {
        match removed.wait_for(Option::is_some).await.map(|by| *by) {
            Ok(by) => by,
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = node.cluster.raft.removed(node.cluster.here()) => None,
        by = reported => by,
    }
}

/// Marks the data directory as removed, and ends the VMs that were abandoned with this node according to the state. All
/// other VMs keep running. Returns a message for the operator.
pub async fn depart(node: &Node, data: &DataDir, reported_by: Option<NodeId>) -> String {
    if let Err(error) = data.mark_removed() {
        tracing::error!(error = %client::failure::chain(&error), "cannot record that this node was removed; \
         the next start will learn of it again");
    }
    end_abandoned(node).await;

    let own = &node.cluster.identity;
    let name = &own.name;
    let number = own.node;
    let cluster = own.cluster;
    let by = match reported_by {
        Some(by) => format!(", as node {by} says"),
        None => String::new(),
    };
    let left = match running(node) {
        pids if pids.is_empty() => String::new(),
        pids => format!(
            " VMs of this node still run, and no agent manages them any more: end their processes ({})",
            pids.join(", ")
        ),
    };
    format!(
        "node {name} (number {number}) was removed from the cluster {cluster}{by}: the agent ends. Take what you need \
         out of {}, \
         empty it, and join with a new token.{left}",
        data.root().display()
    )
}

/// Removes the control group of this node after its removal, because no later agent will. The kernel needs a moment
/// after the last process has ended.
pub async fn remove_cgroup(node: &Node) {
    let gone = async {
        while !node.vms.engine().cgroups.close() {
            sleep(POLL_INTERVAL).await;
        }
    };
    if node.cluster.state().was_removed(node.cluster.here()) && timeout(LET_GO, gone).await.is_err()
    {
        tracing::warn!("the control group of this node is still in use");
    }
}

async fn end_abandoned(node: &Node) {
    let state = node.cluster.state();
    let Some(removed) = state.removed.get(&node.cluster.here()) else {
        return;
    };
    // A VM that is still in the state belongs to another node now.
    let mut abandoned: Vec<VmId> = node.vms.active().into_iter().map(|(vm, _)| vm).collect();
    abandoned.retain(|vm| state.vms.contains_key(vm));
    abandoned.extend(removed.vms.keys());

    for (vm, handle) in with_process(node, &abandoned) {
        tracing::warn!(%vm, "ending a VM that was abandoned with this node; its files stay");
        // If the VM's task no longer takes commands, the loop below still waits for the process.
        let _gone = handle.tell(VmCommand::Kill).await;
    }

    let ended = async {
        while with_process(node, &abandoned).next().is_some() {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(TIMEOUT, ended).await.is_err() {
        tracing::error!("VMs that were abandoned with this node do not end");
    }
}

/// Those of `vms` that still have a process.
fn with_process(node: &Node, vms: &[VmId]) -> impl Iterator<Item = (VmId, VmHandle)> {
    let all = node.vms.all().into_iter();
    all.filter(|(vm, handle)| vms.contains(vm) && handle.pid() != 0)
}

/// Process ids of the running VMs. Forks that were only prepared do not count: they end with the agent.
fn running(node: &Node) -> Vec<String> {
    let all = node.vms.all().into_iter();
    all.filter(|(_, handle)| handle.seen().has_run && handle.pid() != 0)
        .map(|(_, handle)| handle.pid().to_string())
        .collect()
}
