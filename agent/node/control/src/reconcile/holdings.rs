//! Keeps the records of this node's copies true: when they were used, and that the state lists them.

use std::{sync::Arc, time::Duration};

use common::blocking::blocking;
use domain::{Holding, Retention, State};
use os::ticks::next_tick;

use super::survey::has_whole_copy;
use crate::node::Node;

/// Interval at which changed times of use are written.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Finds uses in the states that the reconciler sees. A task of its own could miss a short-lived VM that the reconciler
/// has started, because it gets only the latest state.
#[derive(Debug, Default)]
pub(super) struct Uses {
    /// `None` until the state is up to date: entries that are applied again after a start are no new uses.
    seen: Option<Arc<State>>,
}

impl Uses {
    /// Notes what was used since the last call.
    pub fn note(&mut self, node: &Node, state: &Arc<State>) {
        let Some(seen) = &mut self.seen else {
            self.seen = node.cluster.has_caught_up().then(|| node.cluster.state());
            return;
        };

        for object in state.used_since(seen, node.cluster.here()) {
            node.space.use_times.note(object, node.cluster.now());
        }
        *seen = Arc::clone(state);
    }
}

/// Runs until the agent ends.
pub async fn run(node: Arc<Node>) {
    node.cluster.catch_up().await;
    complete_images(&node);
    save_uses(&node).await;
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
