//! The leader's side of fencing: grants run time to nodes that send heartbeats, and restores the VMs of nodes that
//! do not.

use std::sync::atomic::Ordering;
use std::{sync::Arc, time::Duration};

use common::cluster::Cluster;
use domain::{Candidate, Command, NodeId, RestoreVms};
use os::ticks::next_tick;
use raft::node::Leading;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{Answered, Fence, GRANT_TTL, MARGIN};

/// Interval between two rounds. Each round confirms the leadership with a majority.
const PAUSE: Duration = Duration::from_millis(250);
/// A round that is late by this much means that this node was itself suspended.
const STOOD_STILL: Duration = Duration::from_secs(2);
/// Pause before a proposal with unknown outcome is repeated.
const AGAIN: Duration = Duration::from_millis(100);

impl Fence {
    /// Returns the grant for `node`, whose renewal has just been recorded. `None` if this node is not the leader in
    /// `term`, if no majority has confirmed its leadership within [`GRANT_TTL`], or if the VMs of `node` are being
    /// restored elsewhere.
    pub fn answer(&self, node: NodeId, term: u64) -> Option<Answered> {
        let leading = (*self.leading.lock()).filter(|leading| leading.term == term)?;
        if self.given_up.lock().contains(&node) {
            return None;
        }
        let age = leading.since.elapsed();
        let index = self.published.borrow().index.max(leading.index);
        (age < GRANT_TTL).then_some(Answered { age, index })
    }

    /// Makes the leader give grants soon, even if no VM has high availability.
    pub fn request_grant(&self) {
        self.is_grant_requested.store(true, Ordering::Relaxed);
    }

    fn set_leading(&self, leading: Option<Leading>) {
        *self.leading.lock() = leading;
    }
}

/// Grants run time, and restores the VMs of lost nodes, whenever this node is the leader. `candidates` returns the
/// nodes that can be given work. Runs until `cancel`.
pub async fn lead(
    fence: Arc<Fence>,
    cluster: Arc<Cluster>,
    candidates: impl Fn() -> Vec<Candidate>,
    cancel: CancellationToken,
) {
    let mut leadership: Option<(u64, Instant)> = None;
    let mut last_round = Instant::now();
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            () = next_tick(cluster.interval(PAUSE)) => {}
        }

        let stood_still = last_round.elapsed() > STOOD_STILL;
        last_round = Instant::now();
        let status = cluster.raft.status();
        if status.leader != Some(cluster.here()) || stood_still {
            // After a suspension, this node cannot tell which nodes were silent. So it starts to measure their silence
            // anew.
            leadership = None;
            fence.set_leading(None);
            continue;
        }
        let since = match leadership {
            Some((term, since)) if term == status.term => since,
            _ => Instant::now(),
        };
        leadership = Some((status.term, since));

        let nodes_with_ha = cluster.state().nodes_with_ha();
        let is_requested = fence.is_grant_requested.swap(false, Ordering::Relaxed);
        if nodes_with_ha.is_empty() && !is_requested && !fence.needs_grant() {
            continue;
        }
        if let Some(leading) = cluster.raft.confirm_leading().await {
            fence.set_leading(Some(leading));
        }

        for other in nodes_with_ha
            .into_iter()
            .filter(|other| *other != cluster.here())
        {
            let lost = Lost {
                node: other,
                term: status.term,
                since,
            };
            restore_if_lost(&fence, &cluster, lost, &candidates, &cancel).await;
        }
    }
}

/// A node that may be lost.
struct Lost {
    node: NodeId,
    /// The term in which this node is the leader, and since when.
    term: u64,
    since: Instant,
}

/// Restores the VMs of `lost` on other nodes, once the node has been silent for so long that its watchdog must have
/// stopped them.
async fn restore_if_lost(
    fence: &Fence,
    cluster: &Cluster,
    lost: Lost,
    candidates: &impl Fn() -> Vec<Candidate>,
    cancel: &CancellationToken,
) {
    let Lost { node, term, since } = lost;
    let candidates = candidates();
    if !is_lost(cluster, node, since) || !cluster.state().would_restore(node, &candidates) {
        return;
    }

    fence.given_up.lock().insert(node);
    // Check again after the entry in `given_up`. Renewals are recorded before they are answered, so a renewal that was
    // answered with a grant before that entry is visible here.
    if is_lost(cluster, node, since) {
        let silent_for = cluster.heartbeats.unheard_for(node).unwrap_or_default();
        let command = RestoreVms {
            node,
            silent_for: u64::try_from(silent_for.as_millis()).unwrap_or(u64::MAX),
            candidates,
        }
        .into();
        tracing::warn!(
            node,
            ?silent_for,
            "a node is lost: restoring its VMs with high availability on other nodes"
        );
        settle(cluster, command, term, cancel).await;
    }
    fence.given_up.lock().remove(&node);
}

/// True if the last grant to `node` has certainly expired, and the node does not answer either. This node has been the
/// leader since `since`.
fn is_lost(cluster: &Cluster, node: NodeId, since: Instant) -> bool {
    cluster.lifeless_for(node, since) >= GRANT_TTL + MARGIN
}

/// Proposes `command` until its outcome is known, or this node is no longer the leader in `term`. In the latter case, a
/// command in the log is applied before any later leader grants anything.
async fn settle(cluster: &Cluster, command: Command, term: u64, cancel: &CancellationToken) {
    loop {
        match cluster.propose_leading(command.clone()).await {
            Ok(_) => return,
            Err(error) => tracing::debug!(%error, "cannot restore a node's VMs yet"),
        }
        let status = cluster.raft.status();
        if cancel.is_cancelled() || status.term != term || status.leader != Some(cluster.here()) {
            return;
        }
        sleep(AGAIN).await;
    }
}
