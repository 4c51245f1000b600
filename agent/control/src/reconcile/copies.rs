//! Passes this node's images and snapshots on to other nodes: as second copies, and before the node leaves.
//!
//! The holder chooses a node and asks it to fetch the files. Nothing is stored about that: the next agent finds in the
//! state what still has too few copies.

mod backlog;
mod duty;

use std::{collections::BTreeMap, mem::discriminant, sync::Arc, time::Duration};

use client::failure::chain;
use common::{cluster::peers::PeerError, foreground::Shift};
use domain::{Holding, NodeId, ReportDrainCopies, State, features::SECOND_COPIES};
use futures::{StreamExt as _, stream::FuturesUnordered};
use os::{sizing::Sizing, ticks::next_tick};
use proto::peer::Copies;
use tokio::time::Instant;

use self::{
    backlog::Backlog,
    duty::{Duty, Situation},
};
use crate::node::Node;

/// Interval between two looks at the state.
const TICK: Duration = Duration::from_secs(1);
/// A copy that takes longer lets another one begin, up to [`MORE_WITH_SLOW`] times the usual number.
const SLOW: Duration = Duration::from_secs(5);
const MORE_WITH_SLOW: usize = 4;
/// Maximum number of objects for which a round searches a node.
const SEARCHES_PER_ROUND: usize = 256;
/// Disk space that a second copy leaves free, so that its node can still suspend its own VMs.
const SPARE_BYTES: u64 = 1 << 30;
/// Time limit for a proposal, and for learning of another node's.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("it cannot be reached")]
    Unreachable(#[from] PeerError),
    #[error("{}", .0.message())]
    Refused(Box<tonic::Status>),
    #[error("it has not stored the files on its disk")]
    NotHeld,
}

/// One attempt to copy an object.
#[derive(Debug, Clone, Copy)]
struct Attempt {
    object: Holding,
    target: NodeId,
}

struct Copier<'a> {
    node: &'a Node,
    started: Instant,
    /// What the backlog was derived from.
    seen: Option<(Arc<State>, Situation)>,
    backlog: Backlog,
    /// When each running attempt began.
    running: BTreeMap<Holding, Instant>,
}

/// Runs until the agent ends.
pub async fn run(node: Arc<Node>) {
    node.cluster.catch_up().await;
    let copier = Copier {
        node: &node,
        started: Instant::now(),
        seen: None,
        backlog: Backlog::default(),
        running: BTreeMap::new(),
    };
    node.cancel.run_until_cancelled(copier.run()).await;
}

impl Copier<'_> {
    async fn run(mut self) {
        let node = self.node;
        let mut attempts = FuturesUnordered::new();
        loop {
            for attempt in self.round().await {
                attempts.push(async move { (attempt, attempt.run(node).await) });
            }

            tokio::select! {
                Some((attempt, result)) = attempts.next() => self.finish(attempt, result),
                () = next_tick(TICK) => {}
            }
        }
    }

    /// Returns the attempts to begin.
    async fn round(&mut self) -> Vec<Attempt> {
        let state = self.node.cluster.state();
        let Some(situation) = self.situation(&state) else {
            return Vec::new();
        };

        let seen = self.seen.take();
        if let Some((before, _)) = &seen {
            self.backlog.follow(before, &state, &situation);
        }
        if seen.is_none_or(|(_, then)| then != situation) {
            self.backlog.rebuild(&state, &situation);
        }

        let attempts = self.choose(&state, &situation);
        if situation.evacuation.is_some() {
            self.report_drain(&state).await;
        }
        self.seen = Some((state, situation));
        attempts
    }

    /// `None` beside older agents, and without a leader.
    fn situation(&self, state: &State) -> Option<Situation> {
        if !state.has_feature(SECOND_COPIES) {
            return None;
        }

        let cluster = &self.node.cluster;
        let online = cluster.heartbeats.online()?;
        Some(Situation::of(state, cluster.here(), online, |other| {
            let silence = cluster
                .heartbeats
                .unheard_for(other)
                .unwrap_or(self.started.elapsed());
            silence >= self.node.settings.lost_after
        }))
    }

    fn choose(&mut self, state: &State, situation: &Situation) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        for _ in 0..SEARCHES_PER_ROUND {
            if self.is_busy() {
                break;
            }
            let Some((object, entry)) = self.backlog.take_due(state, situation) else {
                break;
            };
            if self.running.contains_key(&object) {
                continue;
            }

            let spare_bytes = match entry.duty {
                Duty::SecondCopy => SPARE_BYTES,
                Duty::Evacuation => 0,
            };
            let candidates = self
                .node
                .cluster
                .heartbeats
                .candidates()
                .unwrap_or_default();
            match state.node_for_copy(object, &candidates, &entry.hints, spare_bytes) {
                Ok(target) => {
                    self.backlog.prefer(object, [target]);
                    self.running.insert(object, Instant::now());
                    attempts.push(Attempt { object, target });
                }
                Err(reasons) => self.backlog.note_failure(object, None, no_target(&reasons)),
            }
        }
        attempts
    }

    fn is_busy(&self) -> bool {
        let recent = self.running.values().filter(|begun| begun.elapsed() < SLOW);
        let at_once = Sizing::here().copies;
        recent.count() >= at_once || self.running.len() >= MORE_WITH_SLOW * at_once
    }

    fn finish(&mut self, Attempt { object, target }: Attempt, result: Result<(), CopyError>) {
        self.running.remove(&object);
        match result {
            // The entry goes when the state shows that this copy was enough.
            Ok(()) => self.backlog.schedule(object, Instant::now() + TICK),
            Err(error) => {
                let problem = format!(
                    "node {}: {}",
                    self.node.cluster.state().node_name(target),
                    chain(&error)
                );
                self.backlog.note_failure(object, Some(target), problem);
            }
        }
    }

    async fn report_drain(&self, state: &State) {
        let cluster = &self.node.cluster;
        let copies = self.backlog.progress();
        let drain = state
            .nodes
            .get(&cluster.here())
            .and_then(|own| own.drain.as_ref());
        // The wording of a failure changes with each attempt, which is not worth an entry of the log.
        let Some(drain) =
            drain.filter(|drain| discriminant(&drain.copies) != discriminant(&copies))
        else {
            return;
        };

        let report = ReportDrainCopies {
            node: cluster.here(),
            since: drain.since,
            copies,
        };
        if let Err(error) = cluster
            .propose(None, report.into(), Instant::now() + TIMEOUT)
            .await
        {
            tracing::debug!(%error, "cannot report the progress of the drain yet");
        }
    }
}

impl Attempt {
    async fn run(self, node: &Node) -> Result<(), CopyError> {
        let Self { object, target } = self;
        // Users wait for operations, and nobody waits for this copy.
        node.storage
            .snapshots
            .wait_for_io_turn(&mut Shift::begin())
            .await;

        let request = self.request(&node.cluster.state());
        let mut client = node.cluster.peers.client(target).await?;
        client
            .fetch_copies(request)
            .await
            .map_err(|status| CopyError::Refused(status.into()))?;

        let held = node.cluster.wait_for(Instant::now() + TIMEOUT, |state| {
            state
                .holders_of(object)
                .is_none_or(|holders| holders.contains(&target))
                .then_some(())
        });
        held.await.ok_or(CopyError::NotHeld)
    }

    /// Leaves out images that no node has: the bucket may be what fails.
    fn request(self, state: &State) -> Copies {
        let parts = state.with_images(self.object).filter(|part| {
            state
                .holders_of(*part)
                .is_some_and(|holders| !holders.is_empty())
        });
        Copies {
            objects: parts.map(|part| part.to_string()).collect(),
        }
    }
}

fn no_target(reasons: &[domain::Problem]) -> String {
    const SHOWN: usize = 5;
    let mut parts = vec!["no other node can take a copy".to_owned()];
    parts.extend(reasons.iter().take(SHOWN).map(ToString::to_string));
    parts.join("; ")
}
