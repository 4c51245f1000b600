//! Removal of this node from its cluster: how the agent learns of it, and how the agent shuts down.
//!
//! A running node sees its removal in its own copy of the state, and stays until the other nodes no longer need its
//! vote. A node that was offline is told by the first node that it calls. Either way, no guest keeps running, because
//! other nodes may now resume the same VMs.

use std::{sync::Arc, time::Duration};

use domain::{NodeId, State, Vm, VmId, VolumeLocation};
use tokio::time::{sleep, timeout};
use trust::identity::DataDir;
use vms::{command::VmCommand, status::VmPhase};

use super::drain_boot;
use crate::node::Node;

/// How long guests may take to end or pause.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the kernel may take to release a control group after its processes have ended.
const LET_GO: Duration = Duration::from_secs(2);

/// How a node has learned of its removal.
#[derive(Debug)]
pub struct RemovalNotice {
    /// The node that said so, or `None` if this node saw its removal in the replicated state.
    reported_by: Option<NodeId>,
    /// The last state that this agent has seen without the removal.
    before: Option<Arc<State>>,
}

/// Returns once this node was removed from the cluster and is no longer needed.
pub async fn learned(node: &Node) -> RemovalNotice {
    let mut before = None;
    let mut removed = node.cluster.peers.removed();
    let reported = async {
        match removed.wait_for(Option::is_some).await.map(|by| *by) {
            Ok(by) => by,
            Err(_) => std::future::pending().await,
        }
    };
    let seen = async {
        let here = node.cluster.here();
        let is_removed = |state: &Arc<State>| {
            let is_removed = state.was_removed(here);
            if !is_removed {
                before = Some(Arc::clone(state));
            }
            is_removed
        };
        node.cluster.raft.eventually(is_removed).await;

        // The change of voters can take long, and the VMs belong to other nodes already.
        halt_guests(node).await;
        node.cluster.raft.removed(here).await;
    };
    let reported_by = tokio::select! {
        () = seen => None,
        by = reported => by,
    };
    RemovalNotice {
        reported_by,
        before,
    }
}

/// Halts all guests, and marks the data directory as removed. Returns a message for the operator.
pub async fn depart(node: &Node, data: &DataDir, notice: RemovalNotice) -> String {
    // No agent starts after the mark, so this must come first.
    halt_guests(node).await;
    if let Err(error) = data.mark_removed(is_dispensable(node, notice.before.as_deref())) {
        tracing::error!(error = %client::failure::chain(&error), "cannot record that this node was removed; \
         the next start will learn of it again");
    }

    let own = &node.cluster.identity;
    let name = &own.name;
    let number = own.node;
    let cluster = own.cluster;
    let by = match notice.reported_by {
        Some(by) => format!(", as node {by} says"),
        None => String::new(),
    };
    let left = match remaining_pids(node) {
        pids if pids.is_empty() => String::new(),
        _ if node.settings.joins_by_itself => {
            " That ends the paused VMs of this node, and keeps their disks".to_owned()
        }
        pids => format!(
            " VMs of this node are paused, and no agent manages them any more: end their processes ({})",
            pids.join(", ")
        ),
    };
    let next = if node.settings.joins_by_itself {
        "Its next start joins as a new node".to_owned()
    } else {
        let data = data.root().display();
        format!("Take what you need out of {data}, empty it, and join with a new token")
    };
    format!(
        "node {name} (number {number}) was removed from the cluster {cluster}{by}: the agent ends. {next}.{left}"
    )
}

/// True if the removal of this node has certainly lost nothing.
fn is_dispensable(node: &Node, before: Option<&State>) -> bool {
    let state = node.cluster.state();
    let here = node.cluster.here();
    let is_online = |other: &NodeId| !node.cluster.heartbeats.is_offline(*other);
    let Some(removed) = state.removed.get(&here) else {
        // The node has only heard of its removal. Unless it was leaving just now, the other copies may be long gone.
        let online = state.nodes.keys().copied().filter(is_online).collect();
        return is_leaving(node) && state.is_dispensable(here, &online);
    };

    // `node rm` accepts a copy on a node that is offline or leaving, but that node may never return.
    let stays = |other| {
        is_online(&other)
            && state
                .nodes
                .get(&other)
                .is_some_and(|other| !other.is_leaving())
    };
    let has_other_copies = before.is_some_and(|before| {
        !before
            .holdings_of(here)
            .any(|object| state.is_stranded(object, stays))
    });

    let lost = VolumeLocation::Lost { node: here };
    let was_set_back = |vm: &Arc<Vm>| {
        vm.restored
            .as_ref()
            .is_some_and(|restored| restored.from == here)
    };
    has_other_copies && removed.vms.is_empty()
        && removed.snapshots.is_empty()
        && removed.images.is_empty()
        && !state.volumes.values().any(|volume| volume.location == lost)
        && !state.vms.values().any(was_set_back)
        // A restored state does not know all that its nodes have.
        && state.forgotten.is_none()
}

/// True if this node's copy of the state shows its removal, or a departure that is under way.
pub fn is_announced(node: &Node) -> bool {
    node.cluster.state().was_removed(node.cluster.here()) || is_leaving(node)
}

/// True during a departure that began since the host's last boot. Only a node that joins by itself keeps track of that.
fn is_leaving(node: &Node) -> bool {
    let state = node.cluster.state();
    let own = state.nodes.get(&node.cluster.here());
    own.and_then(|own| own.drain.as_ref()).is_some_and(|drain| {
        node.settings.joins_by_itself
            && drain.deadline.is_some_and(|end| node.cluster.now() < end)
            && drain_boot::booted_at(node).is_ok_and(|booted_at| booted_at <= drain.since)
    })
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

/// Kills the guests that were abandoned with this node, and pauses all others. Their files stay.
async fn halt_guests(node: &Node) {
    let halted = async {
        while !try_halt(node).await {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(TIMEOUT, halted).await.is_err() {
        tracing::error!("VMs of this removed node do not stop");
    }
}

/// Returns true if no guest was left to kill or pause.
async fn try_halt(node: &Node) -> bool {
    let state = node.cluster.state();
    let mut is_halted = true;
    for (vm, handle) in node.vms.all() {
        let command = match handle.seen().phase {
            _ if handle.pid() == 0 => continue,
            _ if is_abandoned(&state, node.cluster.here(), vm) => VmCommand::Kill,
            VmPhase::Running { .. } | VmPhase::Booting { .. } => VmCommand::Pause,
            _ => continue,
        };
        is_halted = false;
        // If the VM's task no longer takes commands, the next round still finds the process.
        let _gone = handle.tell(command).await;
    }
    is_halted
}

/// True if the state shows that a VM on the node `here` was deleted or given to another node. A node that has only heard
/// of its removal cannot know that, and a restored state knows nothing of newer VMs.
fn is_abandoned(state: &State, here: NodeId, vm: VmId) -> bool {
    let may_be_newer = state
        .forgotten
        .as_ref()
        .is_some_and(|time| time.contains(vm.0));
    let is_given_up = state
        .removed
        .get(&here)
        .is_some_and(|own| own.vms.contains_key(&vm));
    state.was_removed(here) && (!may_be_newer || is_given_up || state.vms.contains_key(&vm))
}

/// Process ids of the remaining VMs. Forks that were only prepared do not count: they end with the agent.
fn remaining_pids(node: &Node) -> Vec<String> {
    let all = node.vms.all().into_iter();
    all.filter(|(_, handle)| handle.seen().has_run && handle.pid() != 0)
        .map(|(_, handle)| handle.pid().to_string())
        .collect()
}
