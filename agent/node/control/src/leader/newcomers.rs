//! Removes new nodes that joined but never started, because the answer to their join, or their host, was lost.

use std::{sync::Arc, time::Duration};

use domain::{ForgetNewcomers, Millis, State};
use os::ticks::next_tick;
use tokio::time::Instant;

use crate::node::Node;

/// Interval between two checks.
const PAUSE: Duration = Duration::from_secs(2);
/// Time limit for one attempt to remove them.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Removes new nodes that have not started in time. Acts only while this node is the leader; runs until the agent ends.
pub async fn forget_late(node: Arc<Node>) {
    loop {
        tokio::select! {
            () = node.cancel.cancelled() => return,
            () = next_tick(PAUSE) => {}
        }
        let leads = node.cluster.raft.status().leader == Some(node.cluster.here());
        if leads && is_one_late(&node.cluster.state(), node.cluster.clock.cautious_now()) {
            let deadline = Instant::now() + TIMEOUT;
            match node
                .cluster
                .propose(None, ForgetNewcomers.into(), deadline)
                .await
            {
                Ok(_) => tracing::info!("removed new nodes that have not started in time"),
                Err(error) => {
                    tracing::debug!(%error, "cannot remove new nodes that have not started yet")
                }
            }
        }
    }
}

fn is_one_late(state: &State, now: Millis) -> bool {
    let mut nodes = state.nodes.values();
    nodes.any(|node| node.start_by.is_some_and(|end| end <= now))
}
