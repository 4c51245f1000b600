//! Connects the map engine to the cluster: stores results in the replicated state, and waits while forks are not
//! possible.

use std::{cell::Cell, time::Duration};

use client::{
    failure::Failure,
    map::{
        engine::Front,
        forks::Fork,
        items::Item,
        program::{Broken, ProgramOutcome},
    },
};
use control::node::Node;
use domain::Map;
use proto::v1::MapResult;
use tokio::time::{Instant, sleep};

use super::reports::Reports;

/// Interval of checks whether a fork is possible again.
const PAUSE: Duration = Duration::from_secs(2);
/// Time to wait for free capacity while no item makes progress.
const ROOM_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The engine's front end for a map that this node runs.
pub(super) struct Driver<'a> {
    node: &'a Node,
    map: &'a Map,
    reports: &'a Reports<'a>,
    /// Time since which there is no capacity.
    full_since: Cell<Option<Instant>>,
}

impl<'a> Driver<'a> {
    pub fn new(node: &'a Node, map: &'a Map, reports: &'a Reports<'a>) -> Self {
        Self {
            node,
            map,
            reports,
            full_since: Cell::new(None),
        }
    }

    /// Returns what must happen before the map's snapshot can be forked. `None` if it can be forked now.
    fn waits_for(&self) -> Result<Option<String>, Failure> {
        let state = self.node.cluster.state();
        let is_captured = state.snapshot_for(self.map);
        if !is_captured.map_err(|reason| Failure::refused(reason, ""))? {
            return Ok(Some("its VM is being captured".to_owned()));
        }
        let Some(snapshot) = state.snapshots.get(&self.map.snapshot) else {
            return Ok(None);
        };

        // Without information about the other nodes, assume that they are online.
        let online = self.node.cluster.heartbeats.online();
        let is_reachable = snapshot
            .nodes
            .iter()
            .any(|node| online.as_ref().is_none_or(|online| online.contains(node)));
        if is_reachable || snapshot.is_in_bucket {
            return Ok(None);
        }
        let names = snapshot.nodes.iter().map(|node| state.node_name(*node));
        let names: Vec<String> = names.collect();
        Ok(Some(format!(
            "the snapshot that it forks is only on {}, which is offline",
            names.join(", ")
        )))
    }
}

impl Front for Driver<'_> {
    async fn take(&self, result: MapResult) -> Result<(), Failure> {
        self.full_since.set(None);
        self.reports.note("");
        self.reports.tell(result).await;
        Ok(())
    }

    async fn ended(
        &self,
        _item: &Item,
        _fork: &Fork,
        _ran: &mut ProgramOutcome,
    ) -> Result<(), Broken> {
        Ok(())
    }

    async fn may_fork(&self) -> Result<(), Failure> {
        let mut has_waited = false;
        while let Some(what) = self.waits_for()? {
            self.reports.note(&what);
            has_waited = true;
            sleep(PAUSE / 8).await;
        }
        if has_waited {
            self.reports.note("");
        }
        Ok(())
    }

    async fn no_room(&self, why: Failure) -> Result<(), Failure> {
        let now = Instant::now();
        let since = self.full_since.get().unwrap_or(now);
        if now.duration_since(since) > ROOM_TIMEOUT {
            return Err(why);
        }
        self.full_since.set(Some(since));
        self.reports.note(why.message());
        sleep(PAUSE).await;
        Ok(())
    }

    async fn unreachable(&self, why: &Failure) -> bool {
        tracing::debug!(map = %self.map.id, why = why.message(), "requesting a fork again");
        sleep(PAUSE).await;
        true
    }

    fn reduced_again(&self, why: &str) {
        tracing::debug!(map = %self.map.id, why, "running the program over all results again");
    }
}
