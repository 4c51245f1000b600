//! Keeps the records of this node's copies true: when they were used, and that the state lists them.

use std::{sync::Arc, time::Duration};

use common::blocking::blocking;
use domain::{Holding, Retention};
use os::ticks::next_tick;

use super::survey::has_whole_copy;
use crate::node::Node;

/// Interval at which changed times of use are written.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the agent ends.
pub async fn run(node: Arc<Node>) {
    // Entries that are applied again after a start are no new uses.
    node.cluster.catch_up().await;
    tokio::join!(node.cancel.run_until_cancelled(note_uses(&node)), async {
        complete_images(&node);
        save_uses(&node).await;
    });
}

/// Continues with the needed images that an earlier agent has fetched, wholly or in part, without reporting them.
fn complete_images(node: &Node) {
    let state = node.cluster.state();
    let here = node.cluster.here();
    let retention = Retention::of(&state, here);

    for image in state.images.values() {
        if !image.nodes.contains(&here)
            && retention.keeps_files_of(image)
            && (!image.is_lost() || has_whole_copy(node, &state, Holding::Image(image.id)))
        {
            node.storage.begin_fetch(image.id);
        }
    }
}

async fn note_uses(node: &Node) {
    let mut published = node.cluster.raft.published();
    let mut before = Arc::clone(&published.borrow_and_update().view);
    while published.changed().await.is_ok() {
        let state = Arc::clone(&published.borrow_and_update().view);
        for object in state.used_since(&before, node.cluster.here()) {
            node.space.use_times.note(object, node.cluster.now());
        }
        before = state;
    }
}

/// Saves the times periodically, and when the agent ends.
async fn save_uses(node: &Arc<Node>) {
    let mut is_running = true;
    while is_running {
        is_running = node
            .cancel
            .run_until_cancelled(next_tick(SAVE_INTERVAL))
            .await
            .is_some();
        if node.space.use_times.is_saved() {
            continue;
        }

        let node = Arc::clone(node);
        let saved = blocking(move || {
            node.space
                .use_times
                .save(|object| node.cluster.state().holders_of(object).is_some())
        });
        if let Err(error) = saved.await {
            tracing::debug!(%error, "cannot save the times of use; trying again");
        }
    }
}
