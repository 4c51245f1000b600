//! Copies for other nodes: second copies, and the last copies on a node that leaves. This node chooses the other one,
//! and asks it to fetch the files.

use std::{mem::discriminant, sync::Arc, time::Duration};

use client::failure::chain;
use common::{cluster::peers::PeerError, foreground::Shift};
use domain::{DrainCopies, Holding, NodeId, Problem, ReportDrainCopies, State, VmSource};
use os::{backoff::Backoff, sizing::Sizing};
use proto::peer::Copies;
use tokio::time::Instant;

use super::{
    attempt::{Attempt, Holder, Outcome},
    backlog::{Backlog, Priority},
    duty::{Duty, Situation},
};
use crate::node::Node;

/// The pauses after failures.
const BACKOFF: Backoff = Backoff::from_millis(500, 120_000);
/// After this many failures, a drain no longer waits for a copy.
const DRAIN_ATTEMPTS: u32 = 4;
/// How long the bucket has for an upload that makes a second copy unnecessary.
const UPLOAD_TIME: Duration = Duration::from_secs(10);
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

pub struct ToNodes<'a> {
    node: &'a Node,
    started: Instant,
    /// What the backlog was derived from.
    seen: Option<(Arc<State>, Situation)>,
    /// True if the last round had no [`Situation`].
    is_suspended: bool,
    backlog: Backlog,
}

impl<'a> ToNodes<'a> {
    pub fn new(node: &'a Node) -> Self {
        Self {
            node,
            started: Instant::now(),
            seen: None,
            is_suspended: true,
            backlog: Backlog::new(BACKOFF),
        }
    }

    /// Updates the backlog. Objects that have not changed cost nothing, unless the situation has.
    pub fn follow(&mut self, state: &Arc<State>) {
        let situation = self.situation(state);
        self.is_suspended = situation.is_none();
        let Some(situation) = situation else {
            return;
        };

        let seen = self.seen.take();
        if let Some((before, _)) = &seen {
            self.review_changes(before, state, &situation);
        }
        if seen.is_none_or(|(_, then)| then != situation) {
            self.review_all(state, &situation);
        }
        self.seen = Some((Arc::clone(state), situation));
    }

    /// `None` without a leader.
    fn situation(&self, state: &State) -> Option<Situation> {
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

    /// Forgets the failures, too: they may have been due to the earlier situation.
    fn review_all(&mut self, state: &State, situation: &Situation) {
        let mut earlier = self.backlog.take_entries();
        for object in state.holdings_of(situation.here) {
            self.review(state, situation, object);
            if let Some(entry) = earlier.remove(&object) {
                self.backlog.prefer(object, entry.hints.preferred);
                if entry.failures == 0 && situation.evacuation.is_none() {
                    self.backlog.schedule(object, entry.due);
                }
            }
        }
    }

    fn review_changes(&mut self, before: &State, state: &State, situation: &Situation) {
        let mut inherited = Vec::new();
        for id in state.snapshots_touched_since(before) {
            let object = Holding::Snapshot(id);

            // The nodes with a VM's previous suspension keep its files for the next one.
            if !state.snapshots.contains_key(&id)
                && let Some(deleted) = before.snapshots.get(&id)
                && let Some(VmSource::Snapshot(next)) =
                    state.vms.get(&deleted.vm.vm).map(|vm| vm.source)
            {
                let mut nodes = deleted.nodes.clone();
                if let Some(entry) = self.backlog.entries().get(&object) {
                    nodes.extend(&entry.hints.preferred);
                }
                inherited.push((Holding::Snapshot(next), nodes));
            }
            if let Some(fallback) = state
                .snapshots
                .get(&id)
                .and_then(|latest| state.earlier_suspension(latest))
            {
                inherited.push((object, fallback.nodes.clone()));
            }

            self.review(state, situation, object);
        }

        for (object, nodes) in inherited {
            self.backlog.prefer(object, nodes);
        }
        for (id, ..) in state.images.differences(&before.images) {
            self.review(state, situation, Holding::Image(*id));
        }
    }

    /// Adds or removes the entry of an object.
    fn review(&mut self, state: &State, situation: &Situation, object: Holding) {
        match situation.duty(state, object) {
            None => self.backlog.remove(object),
            Some(Duty::SecondCopy) if state.writable_bucket().is_some() => {
                self.backlog.add(object, Instant::now() + UPLOAD_TIME);
            }
            Some(_) => {
                self.backlog
                    .add_with_priority(object, Instant::now(), priority(state, object))
            }
        }
    }

    /// Chooses a node for each copy that may begin now.
    pub fn take_due(&mut self, state: &State) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        for _ in 0..SEARCHES_PER_ROUND {
            if self.is_suspended || self.is_busy() {
                break;
            }
            let Some(object) = self.backlog.take_due() else {
                break;
            };
            attempts.extend(self.choose(state, object));
        }
        attempts
    }

    fn is_busy(&self) -> bool {
        let running = self.backlog.running();
        let recent = running.values().filter(|begun| begun.elapsed() < SLOW);
        let at_once = Sizing::here().copies;
        recent.count() >= at_once || running.len() >= MORE_WITH_SLOW * at_once
    }

    fn choose(&mut self, state: &State, object: Holding) -> Option<Attempt> {
        let (_, situation) = self.seen.as_ref()?;
        let spare_bytes = match situation.duty(state, object) {
            Some(Duty::SecondCopy) => SPARE_BYTES,
            Some(Duty::Evacuation) => 0,
            None => {
                self.backlog.remove(object);
                return None;
            }
        };

        let candidates = self.node.cluster.heartbeats.candidates();
        let hints = &self.backlog.entries().get(&object)?.hints;
        match state.node_for_copy(object, &candidates.unwrap_or_default(), hints, spare_bytes) {
            Ok(target) => {
                self.backlog.prefer(object, [target]);
                self.backlog.note_start(object);
                let holder = Holder::Node(target);
                Some(Attempt { object, holder })
            }
            Err(reasons) => {
                self.note_failure(object, None, no_target(&reasons));
                None
            }
        }
    }

    pub fn finish(&mut self, object: Holding, target: NodeId, outcome: Outcome) {
        match outcome {
            Ok(()) => self.backlog.note_success(object),
            Err(problem) => self.note_failure(object, Some(target), problem),
        }
    }

    fn note_failure(&mut self, object: Holding, target: Option<NodeId>, problem: String) {
        self.backlog.note_failure(object, target, problem);
        if let Some(entry) = self.backlog.entries().get(&object)
            && entry.failures == DRAIN_ATTEMPTS
        {
            tracing::warn!(%object, entry.problem, "cannot copy an image or a snapshot to another node; trying again");
        }
    }

    /// Tells the cluster how far this node's evacuation has come.
    pub async fn report(&self, state: &State) {
        let evacuation = self.seen.as_ref().and_then(|(_, now)| now.evacuation);
        if self.is_suspended || evacuation.is_none() {
            return;
        }

        let cluster = &self.node.cluster;
        let own = state.nodes.get(&cluster.here());
        let Some(drain) = own.and_then(|own| own.drain.as_ref()) else {
            return;
        };
        // The wording of a failure changes with each attempt, which is not worth an entry of the log.
        let copies = self.progress();
        if discriminant(&drain.copies) == discriminant(&copies) {
            return;
        }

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

    fn progress(&self) -> DrainCopies {
        let mut entries = self.backlog.entries().values();
        if entries.clone().any(|entry| entry.failures < DRAIN_ATTEMPTS) {
            return DrainCopies::Pending;
        }
        entries.next().map_or(DrainCopies::Complete, |entry| {
            DrainCopies::Failing(entry.problem.clone())
        })
    }
}

/// A node that leaves may not have the time for all copies. It saves suspended VMs before anybody's checkpoints.
fn priority(state: &State, object: Holding) -> Priority {
    let Holding::Snapshot(id) = object else {
        return Priority::Normal;
    };
    match state.snapshots.get(&id) {
        Some(snapshot) if state.is_unlisted(snapshot) => Priority::Low,
        _ => Priority::Normal,
    }
}

/// Lets `target` fetch an object, and waits until the state lists it as a holder. That is this node itself if it has a
/// snapshot, but lacks its image.
pub async fn copy(node: &Node, object: Holding, target: NodeId) -> Outcome {
    // Users wait for operations, and nobody waits for this copy.
    node.storage
        .snapshots
        .wait_for_io_turn(&mut Shift::begin())
        .await;

    request_copy(node, object, target).await.map_err(|error| {
        let name = node.cluster.state().node_name(target);
        format!("node {name}: {}", chain(&error))
    })
}

async fn request_copy(node: &Node, object: Holding, target: NodeId) -> Result<(), CopyError> {
    let request = parts_to_fetch(&node.cluster.state(), object);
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
fn parts_to_fetch(state: &State, object: Holding) -> Copies {
    let parts = state.with_images(object).filter(|part| {
        state
            .holders_of(*part)
            .is_some_and(|holders| !holders.is_empty())
    });
    Copies {
        objects: parts.map(|part| part.to_string()).collect(),
    }
}

fn no_target(reasons: &[Problem]) -> String {
    const SHOWN: usize = 5;
    let mut parts = vec!["no other node can take a copy".to_owned()];
    parts.extend(reasons.iter().take(SHOWN).map(ToString::to_string));
    parts.join("; ")
}
