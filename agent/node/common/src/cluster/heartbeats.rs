//! Heartbeats show which nodes are online. Every agent sends them to the leader, with its free resources.
//! The leader answers with the time since each node's last renewal, and the free resources reported then.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use domain::{Candidate, NodeId, Room, State};
use os::failpoint;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Interval between two heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A node without a renewal for this long counts as offline.
pub const OFFLINE_AFTER: Duration = Duration::from_secs(3);

/// After this long without a leader's answer, healthy nodes can seem offline. They all report to a new leader within the
/// same time.
const SETTLING: Duration = Duration::from_secs(2);
/// An agent that only restarts is silent for less than this.
const AWAY_AFTER: Duration = Duration::from_secs(10);
/// Entries of nodes that have been silent for this long are deleted: such a node has been removed, or is away for long.
const FORGOTTEN: Duration = Duration::from_secs(10 * 60);

/// What this node knows of all nodes' heartbeats.
#[derive(Debug, Default)]
pub struct HeartbeatLog {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Renewals that this node received as the leader, with the free resources reported.
    renewed: BTreeMap<NodeId, (Instant, Option<Room>)>,
    /// Last renewal of each node according to the leader's answers, with the free resources reported.
    heard: BTreeMap<NodeId, (Instant, Option<Room>)>,
    /// On the leader: the nodes that it cannot call, and since when. Their renewals do not make them online.
    unreachable: BTreeMap<NodeId, Instant>,
    /// Time of the leader's last answer.
    answered: Option<Instant>,
    /// Since when leaders have answered without an interruption. Earlier silence may have been this node's own.
    connected: Option<Instant>,
    /// Time of the first answer after the latest gap of at least [`SETTLING`].
    resumed: Option<Instant>,
}

/// The leader's report on a node: time since its last renewal, and its free resources then.
pub type HeartbeatReport = (Duration, Option<Room>);

impl HeartbeatLog {
    /// On the leader: records a renewal by `node`. Returns the latest known renewal of every node, including renewals
    /// that an earlier leader received.
    pub fn renew(&self, node: NodeId, room: Option<Room>) -> BTreeMap<NodeId, HeartbeatReport> {
        let mut inner = self.inner.lock();
        inner.renewed.insert(node, (Instant::now(), room));
        let mut newest = inner.heard.clone();
        let mut renewed = inner.renewed.clone();
        renewed.retain(|node, _| !inner.unreachable.contains_key(node));
        hear(&mut newest, renewed);
        newest
            .into_iter()
            .map(|(node, (at, room))| (node, (at.elapsed(), room)))
            .collect()
    }

    /// Time since `node` last sent a heartbeat to this node, which has been the leader since `since`.
    pub fn silent_for(&self, node: NodeId, since: Instant) -> Duration {
        let renewed = self.inner.lock().renewed.get(&node).copied();
        renewed
            .map_or(since, |(renewed, _)| renewed.max(since))
            .elapsed()
    }

    /// Like [`Self::silent_for`], but also counts the time for which this leader has been unable to call `node`.
    pub fn absent_for(&self, node: NodeId, since: Instant) -> Duration {
        let unreachable = self.inner.lock().unreachable.get(&node).copied();
        let unreachable_for = unreachable.map_or(Duration::ZERO, |at| at.max(since).elapsed());
        self.silent_for(node, since).max(unreachable_for)
    }

    /// On the leader: sets the nodes that send heartbeats, but get no log.
    pub fn set_unreachable(&self, nodes: &[NodeId]) {
        let unreachable = &mut self.inner.lock().unreachable;
        unreachable.retain(|node, _| nodes.contains(node));
        for node in nodes {
            unreachable.entry(*node).or_insert_with(Instant::now);
        }
    }

    /// The nodes whose heartbeats this node has received as the leader within `time`.
    pub fn senders_within(&self, time: Duration) -> BTreeSet<NodeId> {
        let inner = self.inner.lock();
        let recent = inner
            .renewed
            .iter()
            .filter(|(_, (at, _))| at.elapsed() < time);
        recent.map(|(node, _)| *node).collect()
    }

    /// Time since this node last heard of `node`, directly or from a leader. `None` if it never did.
    pub fn unheard_for(&self, node: NodeId) -> Option<Duration> {
        let inner = self.inner.lock();
        let renewed = inner.renewed.get(&node).map(|(at, _)| *at);
        let renewed = renewed.filter(|_| !inner.unreachable.contains_key(&node));
        let heard = inner.heard.get(&node).map(|(at, _)| *at);
        renewed.max(heard).map(|at| at.elapsed())
    }

    /// True if `node` is known to be offline, and for longer than a restart of its agent takes.
    pub fn is_away(&self, node: NodeId) -> bool {
        self.is_offline(node)
            && self
                .unheard_for(node)
                .is_none_or(|silence| silence > AWAY_AFTER)
    }

    /// True if leaders have answered this node, and have missed `node`, for at least `time`.
    pub fn is_offline_for(&self, node: NodeId, time: Duration) -> bool {
        let connected = self.inner.lock().connected;
        connected.is_some_and(|since| since.elapsed() >= time)
            && self.unheard_for(node).is_none_or(|silence| silence >= time)
            && self.is_offline(node)
    }

    /// Forgets the nodes that have left the cluster.
    pub fn forget_removed(&self, state: &State) {
        let mut inner = self.inner.lock();
        inner.renewed.retain(|node, _| !state.was_removed(*node));
        inner.heard.retain(|node, _| !state.was_removed(*node));
    }

    /// Applies the leader's answer. Keeps newer entries: a leader that was just elected may know less than the leader
    /// before it.
    pub fn learn(&self, reported: BTreeMap<NodeId, HeartbeatReport>) {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        let reported = reported.into_iter();
        let reported =
            reported.filter_map(|(node, (age, room))| Some((node, (now.checked_sub(age)?, room))));
        hear(&mut inner.heard, reported);
        inner
            .heard
            .retain(|_, (at, _)| now.duration_since(*at) < FORGOTTEN);
        if !inner.answered.is_some_and(|at| is_fresh(now - at)) {
            inner.connected = Some(now);
        }
        if inner.answered.is_none_or(|at| now - at >= SETTLING) {
            inner.resumed = Some(now);
        }
        inner.answered = Some(now);
    }

    /// True if each of `nodes` is online, or has had the time to report to the leader. False right after this agent's
    /// start or a long election.
    pub fn is_settled(&self, mut nodes: impl Iterator<Item = NodeId>) -> bool {
        let Some(online) = self.online() else {
            return false;
        };

        let inner = self.inner.lock();
        let answers = inner.resumed.zip(inner.answered);
        answers.is_some_and(|(first, last)| last - first >= SETTLING)
            || nodes.all(|node| online.contains(&node))
    }

    /// The nodes that are online. `None` if no leader has answered within [`OFFLINE_AFTER`], so that nothing is known.
    pub fn online(&self) -> Option<BTreeSet<NodeId>> {
        let candidates = self.candidates()?.into_iter();
        Some(candidates.map(|candidate| candidate.node).collect())
    }

    /// True if a leader answers, and does not count `node` as online.
    pub fn is_offline(&self, node: NodeId) -> bool {
        self.online().is_some_and(|online| !online.contains(&node))
    }

    /// The nodes that are online, with their free resources at the last renewal. `None` as for
    /// [`HeartbeatLog::online`].
    ///
    /// A node's silence is measured up to the leader's last answer, not up to now: between two answers this node cannot
    /// know of renewals, least of all after it was itself suspended.
    pub fn candidates(&self) -> Option<Vec<Candidate>> {
        let inner = self.inner.lock();
        let answered = inner.answered.filter(|at| is_fresh(at.elapsed()))?;
        let heard = inner.heard.iter();
        let online = heard.filter(|(_, (at, _))| is_fresh(answered.saturating_duration_since(*at)));
        let online = online.map(|(node, (_, room))| Candidate {
            node: *node,
            room: *room,
        });
        Some(online.collect())
    }
}

/// Updates `heard` with newer entries from `news`.
fn hear(
    heard: &mut BTreeMap<NodeId, (Instant, Option<Room>)>,
    news: impl IntoIterator<Item = (NodeId, (Instant, Option<Room>))>,
) {
    for (node, (at, room)) in news {
        let known = heard.entry(node).or_insert((at, room));
        if known.0 < at {
            *known = (at, room);
        }
    }
}

fn is_fresh(age: Duration) -> bool {
    // In tests that are not about failures, a stalled host must not take a node offline.
    age < OFFLINE_AFTER || failpoint::is_undisturbed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silence_counts_from_when_it_could_be_heard() {
        let leader = HeartbeatLog::default();
        leader.renew(1, None);
        tokio::time::advance(Duration::from_secs(60)).await;
        let since = Instant::now();
        let silent = |node| leader.silent_for(node, since);
        assert_eq!((silent(1), silent(2)), (Duration::ZERO, Duration::ZERO));
        tokio::time::advance(Duration::from_secs(5)).await;
        leader.renew(1, None);
        tokio::time::advance(Duration::from_secs(2)).await;
        let seconds = Duration::from_secs;
        assert_eq!((silent(1), silent(2)), (seconds(2), seconds(7)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_does_not_renew_goes_offline() {
        let leader = HeartbeatLog::default();
        let follower = HeartbeatLog::default();
        let room = Some(Room {
            memory_mib: 7,
            disk_mib: 8,
        });
        leader.renew(1, None);
        follower.learn(leader.renew(2, room));
        assert_eq!(follower.online(), Some([1, 2].into()));
        let of = |node, room| Candidate { node, room };
        let all = vec![of(1, None), of(2, room)];
        assert_eq!(follower.candidates(), Some(all));
        tokio::time::advance(Duration::from_secs(2)).await;
        follower.learn(leader.renew(2, room));
        tokio::time::advance(Duration::from_secs(2)).await;
        follower.learn(leader.renew(2, room));
        assert_eq!(follower.online(), Some([2].into()));
        tokio::time::advance(OFFLINE_AFTER).await;
        assert_eq!(follower.online(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_get_time_to_report_after_a_long_election() {
        let leader = HeartbeatLog::default();
        let follower = HeartbeatLog::default();
        let is_settled = || follower.is_settled(1..=2);
        assert!(!is_settled());
        leader.renew(1, None);
        follower.learn(leader.renew(2, None));
        assert!(is_settled());

        tokio::time::advance(OFFLINE_AFTER).await;
        assert!(!is_settled());
        for _ in 0..4 {
            follower.learn(leader.renew(2, None));
            assert!(!is_settled());
            tokio::time::advance(HEARTBEAT_INTERVAL).await;
        }

        follower.learn(leader.renew(2, None));
        assert!(is_settled() && follower.is_offline(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_makes_nobody_offline() {
        let first = HeartbeatLog::default();
        let second = HeartbeatLog::default();
        let follower = HeartbeatLog::default();
        for node in [1, 2, 3] {
            second.learn(first.renew(node, None));
            follower.learn(first.renew(node, None));
        }
        tokio::time::advance(Duration::from_secs(1)).await;
        // The new leader has received no renewals from the other nodes yet.
        follower.learn(second.renew(3, None));
        assert_eq!(follower.online(), Some([1, 2, 3].into()));
        let newcomer = HeartbeatLog::default();
        newcomer.learn(second.renew(4, None));
        assert_eq!(newcomer.online(), Some([1, 2, 3, 4].into()));
        tokio::time::advance(Duration::from_secs(2)).await;
        follower.learn(second.renew(3, None));
        assert_eq!(follower.online(), Some([3, 4].into()));
    }

    #[tokio::test(start_paused = true)]
    async fn who_stood_still_takes_nobody_for_offline() {
        let leader = HeartbeatLog::default();
        let follower = HeartbeatLog::default();
        leader.renew(1, None);
        tokio::time::advance(Duration::from_secs(1)).await;
        follower.learn(leader.renew(2, None));
        tokio::time::advance(OFFLINE_AFTER - Duration::from_millis(500)).await;
        assert_eq!(follower.online(), Some([1, 2].into()));
        tokio::time::advance(Duration::from_millis(500)).await;
        assert_eq!(follower.online(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_the_leader_cannot_call_is_offline_but_not_silent() {
        let leader = HeartbeatLog::default();
        let since = Instant::now();
        leader.learn(leader.renew(2, None));
        leader.set_unreachable(&[2]);
        tokio::time::advance(OFFLINE_AFTER).await;
        leader.learn(leader.renew(2, None));
        assert!(leader.is_offline(2));
        assert_eq!(leader.absent_for(2, since), OFFLINE_AFTER);
        assert_eq!(leader.silent_for(2, since), Duration::ZERO);

        leader.set_unreachable(&[]);
        leader.learn(leader.renew(2, None));
        assert!(!leader.is_offline(2));
    }
}
