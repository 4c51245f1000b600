//! Adapts the Raft membership to the nodes that belong to the cluster. Runs on every node, but only the leader makes
//! changes, one at a time. [`super::voters`] selects the voters.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use openraft::{
    ChangeMembers, EmptyNode, LogIdOptionExt as _, RaftMetrics, async_runtime::WatchReceiver as _,
};
use os::ticks::next_tick;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    app::Members,
    health::is_leader,
    machine::Raft,
    peers::Peers,
    reads,
    voters::{self, Ids, Situation},
};
use crate::{alone::Alone, types::TypeConfig};

/// Interval at which the membership is checked, in addition to checks after changes of the state.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time limit for a change. After that, the membership is evaluated again.
const CHANGE_LIMIT: Duration = Duration::from_secs(5);

/// A learner can become a voter if it lags behind the log's end by at most this many entries.
const LAG: u64 = 100;

/// A node is live if it has answered within this time.
const LIVE: Duration = Duration::from_secs(1);

/// A removed node stays a learner for this time, so that it learns about its removal.
const FAREWELL: Duration = Duration::from_secs(1);

/// One step towards the intended membership.
#[derive(Debug, PartialEq, Eq)]
enum MembershipStep {
    /// Complete an unfinished change of voters.
    Finish(Ids),
    /// Add a new node as a learner.
    AddLearner(u64),
    /// Change the voters. Previous voters become learners.
    SetVoters(Ids),
    /// Remove nodes that no longer belong to the cluster.
    Remove(Ids),
}

fn next_step(now: &Situation) -> Option<MembershipStep> {
    if now.changing {
        return Some(MembershipStep::Finish(now.voters.clone()));
    }
    // An empty state does not know the members yet.
    if now.members.is_empty() {
        return None;
    }

    // A leader that has removed itself still leads for a moment. Further changes are left to its successor.
    if !now.voters.contains(&now.me) && !now.learners.contains(&now.me) {
        return None;
    }

    let newcomer = now
        .members
        .keys()
        .find(|id| !now.voters.contains(id) && !now.learners.contains(id));
    if let Some(newcomer) = newcomer {
        return Some(MembershipStep::AddLearner(*newcomer));
    }

    let target = voters::choose(now);
    if !target.is_empty() && target != now.voters {
        return Some(MembershipStep::SetVoters(target));
    }

    let mut removed = now.learners.clone();
    removed.retain(|id| !now.members.contains_key(id) && !now.parting.contains(id));
    // openraft lets a leader without a vote lead until it is no member. The next leader adds it again.
    if now.learners.contains(&now.me) && now.members.contains_key(&now.me) {
        removed.insert(now.me);
    }
    (!removed.is_empty()).then_some(MembershipStep::Remove(removed))
}

/// Returns true if a learner has almost all entries of the leader.
fn is_caught_up(metrics: &RaftMetrics<TypeConfig>, id: u64) -> bool {
    let matched = metrics
        .replication
        .as_ref()
        .and_then(|replication| replication.get(&id).copied().flatten());
    let end = metrics.last_log_index.unwrap_or(0);
    matched.is_some() && matched.next_index().saturating_add(LAG) > end
}

/// What a leader remembers during its term.
#[derive(Default)]
pub(super) struct TermMemory {
    /// The current term and the start of the leadership in it. Silence before that start says nothing about a node.
    term: Option<(u64, Instant)>,
    /// Learners that were removed from the cluster, with the time at which the leader noticed it.
    parting: BTreeMap<u64, Instant>,
}

impl TermMemory {
    /// Returns the start of this node's leadership in `term`.
    fn leading_since(&mut self, term: u64) -> Instant {
        match self.term {
            Some((known, since)) if known == term => since,
            _ => {
                let since = Instant::now();
                *self = Self {
                    term: Some((term, since)),
                    parting: BTreeMap::new(),
                };
                since
            }
        }
    }

    /// Returns the removed learners that must still be kept, so that they learn about their removal.
    fn parting(&mut self, learners: &Ids, members: &Members) -> Ids {
        let gone = learners.iter().filter(|id| !members.contains_key(id));
        self.parting = gone
            .map(|id| {
                (
                    *id,
                    self.parting.get(id).copied().unwrap_or_else(Instant::now),
                )
            })
            .collect();
        let recent = self
            .parting
            .iter()
            .filter(|(_, since)| since.elapsed() < FAREWELL);
        recent.map(|(id, _)| *id).collect()
    }
}

/// The task that changes the membership.
pub(super) struct Membership {
    pub(super) raft: Raft,
    pub(super) peers: Arc<Peers>,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) members: watch::Receiver<Members>,
    pub(super) reads: mpsc::Sender<reads::Waiting>,
    pub(super) stop: CancellationToken,
    pub(super) alone: Alone,
    /// See [`super::Config::away`].
    pub(super) away: Duration,
    pub(super) memory: TermMemory,
}

impl Membership {
    pub(super) async fn run(mut self) {
        let stop = self.stop.clone();
        loop {
            let pause = async {
                tokio::select! {
                    () = self.alone.pause(next_tick(POLL_INTERVAL)) => {}
                    Ok(()) = self.members.changed() => {}
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = pause => {}
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.steps() => {}
            }
        }
    }

    /// Takes steps until none is left.
    async fn steps(&mut self) {
        while let Some(step) = self.next_step() {
            if !self.is_current().await {
                return;
            }
            // The situation may have changed while the node waited.
            if self.next_step().as_ref() != Some(&step) {
                continue;
            }
            tracing::info!(?step, "changing the Raft membership");
            match timeout(CHANGE_LIMIT, self.take(step)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "the Raft membership could not be changed");
                    return;
                }
                Err(_) => return,
            }
        }
    }

    fn next_step(&mut self) -> Option<MembershipStep> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if !is_leader(&metrics) {
            return None;
        }
        next_step(&self.situation(&metrics))
    }

    fn situation(&mut self, metrics: &RaftMetrics<TypeConfig>) -> Situation {
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let members = self.members.borrow().clone();
        let learners: Ids = membership.non_write_voter_ids().collect();
        let leading_since = self.memory.leading_since(metrics.current_term);

        let mut live = Ids::new();
        let mut away = Ids::new();
        for (&id, _) in membership.nodes() {
            let answered = self.peers.answered_at(id);
            if id == metrics.id || answered.is_some_and(|at| at.elapsed() < LIVE) {
                live.insert(id);
            }
            let silent_since = answered.unwrap_or(leading_since).max(leading_since);
            if id != metrics.id && silent_since.elapsed() > self.away {
                away.insert(id);
            }
        }

        let mut ready = &learners & &live;
        ready.retain(|id| is_caught_up(metrics, *id));
        // Nodes that do not answer cannot learn about their removal, so they need not be kept.
        let parting = &self.memory.parting(&learners, &members) & &live;

        Situation {
            me: metrics.id,
            voters: configs.last().cloned().unwrap_or_default(),
            changing: configs.len() > 1,
            ready,
            live,
            away,
            parting,
            learners,
            members,
        }
    }

    /// Returns true if this node is the leader and its state is current. Only then is a node that is missing in the
    /// state really removed.
    async fn is_current(&self) -> bool {
        let (done, index) = oneshot::channel();
        if self.reads.send(done).await.is_err() {
            return false;
        }
        let Ok(Ok(index)) = index.await else {
            return false;
        };
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| *applied >= index);
        matches!(timeout(CHANGE_LIMIT, reached).await, Ok(Ok(_)))
    }

    async fn take(
        &self,
        step: MembershipStep,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let change = match step {
            MembershipStep::AddLearner(id) => {
                ChangeMembers::AddNodes(BTreeMap::from([(id, EmptyNode {})]))
            }
            MembershipStep::SetVoters(voters) | MembershipStep::Finish(voters) => {
                ChangeMembers::ReplaceAllVoters(voters)
            }
            MembershipStep::Remove(gone) => ChangeMembers::RemoveNodes(gone),
        };
        self.raft.change_membership(change, true).await?;
        Ok(())
    }
}

#[cfg(test)]
#[path = "membership_tests.rs"]
mod tests;
