//! Tracks if the consensus works, as this node sees it: the current leader, the time since the last contact, and
//! failures of openraft. One task follows openraft's metrics.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::{
    Instant as _, RaftMetrics, ServerState, async_runtime::WatchReceiver as _,
    type_config::alias::WatchReceiverOf,
};
use os::ticks::{IDLE_TICK, next_tick};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{machine::Raft, peers::Peers};
use crate::{
    log::Durable,
    types::{LogId, TypeConfig},
};

/// Interval at which the time since the last contact is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// openraft's metrics.
pub(super) type Metrics = WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;

/// Status of the consensus, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Id of this node.
    pub node: u64,
    /// Current term.
    pub term: u64,
    /// Current leader, if known.
    pub leader: Option<u64>,
    /// Current voters. During a change of voters, contains the old and the new ones.
    pub voters: BTreeSet<u64>,
    /// True during a change of voters. Decisions then need a majority of both the old and the new voters.
    pub changing: bool,
    /// Members without a vote.
    pub learners: BTreeSet<u64>,
    /// Last log index that the state includes.
    pub applied: u64,
    /// Last index in the log.
    pub last_log: u64,
    /// True if this node has recently heard from the leader or, as the leader, from a majority.
    pub quorum_ok: bool,
}

impl Status {
    /// Returns true if `node` is a voter or a learner.
    pub fn takes_part(&self, node: u64) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}

/// Tracks when the consensus last worked.
pub(super) struct Health {
    last_good: Mutex<Instant>,
    /// When the latest period of contact began. `None` if there has been none since this process started.
    good_since: Mutex<Option<Instant>>,
    /// A leader counts as present for this time after its last contact.
    lease: Duration,
    /// The status is good for this time after the last contact.
    fine: Duration,
    /// Requests are refused after this time without contact.
    timeout: Duration,
}

impl Health {
    pub(super) fn new(lease: Duration, fine: Duration, timeout: Duration) -> Self {
        Self {
            last_good: Mutex::new(Instant::now()),
            good_since: Mutex::new(None),
            lease,
            fine,
            timeout,
        }
    }

    fn good_at(&self, at: Instant) {
        let mut last = self.last_good.lock();
        let mut since = self.good_since.lock();
        if since.is_none() || at >= *last + self.fine {
            *since = Some(at);
        }
        *last = (*last).max(at);
    }

    fn silence(&self) -> Duration {
        self.last_good.lock().elapsed()
    }

    /// Returns true if this node has just heard from the leader or, as the leader, from a majority.
    pub(super) fn hears_leader(&self) -> bool {
        self.leader_heard_for().is_some()
    }

    /// How long [`Health::hears_leader`] stays true without another contact. `None` if it is false.
    pub(super) fn leader_heard_for(&self) -> Option<Duration> {
        let left = self.lease.saturating_sub(self.silence());
        (self.good_since.lock().is_some() && !left.is_zero()).then_some(left)
    }

    pub(super) fn is_fine(&self) -> bool {
        self.silence() < self.fine
    }

    /// Returns true if this node has only just started, or regained contact after an outage.
    pub(super) fn is_recovering(&self) -> bool {
        let since = *self.good_since.lock();
        since.is_none_or(|since| since.elapsed() < self.timeout)
    }

    /// Returns true if there has been no contact for so long that requests must be refused.
    pub(super) fn is_lost(&self) -> bool {
        self.silence() >= self.timeout
    }

    /// Waits until [`Health::is_lost`] returns true.
    pub(super) async fn lost(&self) {
        while let Some(left) = self.timeout.checked_sub(self.silence()) {
            if left.is_zero() {
                return;
            }
            sleep(left).await;
        }
    }
}

/// Returns true if a node considers itself the leader.
pub(super) fn is_leader(metrics: &RaftMetrics<TypeConfig>) -> bool {
    metrics.state == ServerState::Leader && metrics.current_leader == Some(metrics.id)
}

/// Returns the time since the node last heard from its leader or, as the leader, from a majority. `metrics` must have
/// just changed.
fn contact_age(metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
    if !is_leader(metrics) {
        return metrics.last_leader_contact.map(|at| at.elapsed());
    }
    // The only voter is its own majority, for which openraft records no answers.
    if metrics.membership_config.voter_ids().eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|at| at.elapsed())
}

/// Derives the status from a node's metrics.
pub(super) fn status(metrics: &RaftMetrics<TypeConfig>, quorum_ok: bool) -> Status {
    let membership = metrics.membership_config.membership();
    Status {
        node: metrics.id,
        term: metrics.current_term,
        leader: metrics.current_leader,
        voters: membership.voter_ids().collect(),
        changing: membership.get_joint_config().len() > 1,
        learners: membership.non_write_voter_ids().collect(),
        applied: metrics.last_applied.map_or(0, |id| id.index),
        last_log: metrics.last_log_index.unwrap_or(0),
        quorum_ok: quorum_ok && metrics.current_leader.is_some(),
    }
}

/// Follows openraft's metrics until the node stops.
pub(super) struct Observer {
    pub(super) raft: Raft,
    pub(super) metrics: Metrics,
    pub(super) health: Arc<Health>,
    pub(super) peers: Arc<Peers>,
    pub(super) status: watch::Sender<Status>,
    pub(super) fatal: watch::Sender<Option<Arc<str>>>,
    /// Reports to [`crate::alone::Alone`].
    pub(super) alone: watch::Sender<bool>,
    /// Reports failures of the log.
    pub(super) durable: Durable,
    pub(super) stop: CancellationToken,
}

impl Observer {
    pub(super) async fn run(mut self) {
        let mut published = None;
        let mut is_fresh = true;
        let mut log_failure = None;
        loop {
            if let Some(reason) = log_failure
                .take()
                .or_else(|| self.inspect(&mut published, is_fresh))
            {
                if !self.stop.is_cancelled() {
                    tracing::error!(reason = &*reason, "the consensus has failed");
                    self.fatal.send_replace(Some(reason));
                }
                return;
            }

            let is_alone = *self.alone.borrow();
            let changed = tokio::select! {
                () = self.stop.cancelled() => return,
                reason = self.durable.failed() => {
                    log_failure = Some(reason);
                    continue;
                }
                changed = self.metrics.changed() => Some(changed),
                () = sleep(POLL_INTERVAL), if !is_alone => None,
                () = next_tick(IDLE_TICK), if is_alone => {
                    // Setting the switch wakes openraft, which shows with new metrics that it still works.
                    self.raft.runtime_config().tick(false);
                    None
                }
            };
            if matches!(changed, Some(Err(_))) && !self.stop.is_cancelled() {
                self.fatal
                    .send_replace(Some("the consensus ended unexpectedly".into()));
                return;
            }
            is_fresh = changed.is_some();
        }
    }

    /// Evaluates the metrics. `is_fresh` is true if they have just changed, which shows that openraft works.
    /// Returns the reason if openraft has failed.
    fn inspect(&mut self, published: &mut Option<StatusKey>, is_fresh: bool) -> Option<Arc<str>> {
        let metrics = self.metrics.borrow_and_update();
        if let Err(fatal) = &metrics.running_state {
            return Some(fatal.to_string().into());
        }

        let is_alone = is_leader(&metrics) && metrics.membership_config.nodes().count() == 1;
        if self
            .alone
            .send_if_modified(|was| std::mem::replace(was, is_alone) != is_alone)
        {
            // The timer of the heartbeats would wake the process, although there is no member to send them to.
            self.raft.runtime_config().tick(!is_alone);
        }

        if is_fresh
            && let Some(age) = contact_age(&metrics)
            && let Some(at) = Instant::now().checked_sub(age)
        {
            // A node that is alone gets new metrics only at each idle tick, so its silence begins after that time.
            self.health
                .good_at(if is_alone { at + IDLE_TICK } else { at });
        }

        let now = StatusKey {
            term: metrics.current_term,
            leader: metrics.current_leader,
            membership: *metrics.membership_config.log_id(),
            quorum_ok: self.health.is_fine(),
        };
        if published
            .as_ref()
            .map(|before| (before.term, before.leader))
            != Some((now.term, now.leader))
        {
            tracing::info!(
                term = now.term,
                leader = now.leader,
                "the leader has changed"
            );
        }
        if published.as_ref() != Some(&now) {
            let status = status(&metrics, now.quorum_ok);
            self.peers.learners.lock().clone_from(&status.learners);
            self.status.send_replace(status);
            *published = Some(now);
        }
        None
    }
}

/// The parts of the status whose change is published.
#[derive(PartialEq, Eq)]
struct StatusKey {
    term: u64,
    leader: Option<u64>,
    membership: Option<LogId>,
    quorum_ok: bool,
}
