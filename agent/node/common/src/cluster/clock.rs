//! Cluster time: the median of the voters' clocks. Each node keeps its own copy between two answers of the leader. All
//! times in the replicated state use cluster time: expiry of tokens and certificates, deadlines of operations and of
//! new nodes. So one host's clock that is wrong or jumps cannot expire or delete anything early.
//!
//! Each node reports its clock to the leader in its [heartbeats](super::heartbeats). Once the leader has
//! heard a majority of voters, it answers with the median. For its own clock, the leader takes the current value.
//! Between two answers, the time advances by `CLOCK_BOOTTIME`, which nobody can set and which also counts while a host
//! is suspended.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use domain::{Millis, NodeId};
use parking_lot::Mutex;
use prost_types::Timestamp;
use rustix::time::{ClockId, clock_gettime};
use rustls::{pki_types::UnixTime, time_provider::TimeProvider};
use tokio::sync::watch;

use super::heartbeats::OFFLINE_AFTER;

/// Maximum offset of a host's clock. A host with a larger offset logs a warning and signs no certificates.
const TOLERANCE: Duration = Duration::from_secs(5);

/// Lifetimes ignore a forward jump of the cluster time for this long, in which wrong clocks can be corrected.
const JUMP_DOUBT: Duration = Duration::from_secs(3600);

/// Converts milliseconds since 1970 to the API's form.
pub fn timestamp(millis: Millis) -> Timestamp {
    Timestamp::from(UNIX_EPOCH + Duration::from_millis(millis))
}

/// The host's clock, milliseconds since 1970.
pub fn of_host() -> Millis {
    // A clock before 1970 counts as 1970.
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as Millis
}

/// Time since the host booted, including time in suspend.
fn uptime() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    // `CLOCK_BOOTTIME` starts at 0, so the value is never negative.
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// A clock, stored as its value at the host's boot: milliseconds since 1970.
type Base = i64;

/// The latest clock reading of each voter, with the local time of its arrival.
#[derive(Debug, Default)]
struct Readings(BTreeMap<NodeId, (Duration, Base)>);

impl Readings {
    /// Returns the median, or `None` without fresh readings from a majority of voters. With two middle values, returns
    /// the value between them that is nearest to `before`.
    fn median(
        &mut self,
        voters: &BTreeSet<NodeId>,
        now: Duration,
        before: Option<Base>,
    ) -> Option<Base> {
        self.0.retain(|node, (at, _)| {
            voters.contains(node) && now.saturating_sub(*at) < OFFLINE_AFTER
        });
        let mut bases: Vec<Base> = self.0.values().map(|(_, base)| *base).collect();
        if bases.len() * 2 <= voters.len() {
            return None;
        }

        bases.sort_unstable();
        let lower = bases[(bases.len() - 1) / 2];
        let upper = bases[bases.len() / 2];
        Some(before.map_or(lower, |before| before.clamp(lower, upper)))
    }
}

#[derive(Debug, Default)]
struct Inner {
    readings: Readings,
    /// True while the host's clock is known to be off: the warning was logged.
    is_reported: bool,
    /// The uptime at which the voters' clocks last confirmed the cluster time.
    confirmed_at: Option<Duration>,
    jump: Option<Jump>,
}

/// A forward jump of the cluster time.
#[derive(Debug, Clone, Copy)]
struct Jump {
    before: Base,
    /// The uptime from which the jump counts.
    doubted_until: Duration,
}

impl Inner {
    fn doubted_jump(&self, now: Duration) -> Option<Jump> {
        self.jump.filter(|jump| now < jump.doubted_until)
    }
}

/// Cluster time as this node knows it.
#[derive(Debug)]
pub struct Clock {
    inner: Mutex<Inner>,
    /// `None` until this node knows the cluster time.
    base: watch::Sender<Option<Base>>,
    /// Lower bound of the current time, used until the cluster time is known. Guards against a host clock that is
    /// behind.
    past: AtomicU64,
    uptime: fn() -> Duration,
}

impl Default for Clock {
    fn default() -> Self {
        Self::new(uptime)
    }
}

impl Clock {
    /// Creates a clock that advances by `uptime` between two answers of the leader.
    pub fn new(uptime: fn() -> Duration) -> Self {
        Self {
            inner: Mutex::default(),
            base: watch::Sender::new(None),
            past: AtomicU64::new(0),
            uptime,
        }
    }

    /// The cluster time. Until it is known, the host's time, but at least the bound set by [`Clock::is_past`].
    pub fn now(&self) -> Millis {
        match *self.base.borrow() {
            Some(base) => shown(base, (self.uptime)()),
            None => of_host().max(self.past.load(Ordering::Relaxed)),
        }
    }

    /// The cluster time without recent forward jumps. Use it to decide that something is old enough to be deleted.
    pub fn cautious_now(&self) -> Millis {
        // Read the time first: a jump between the two steps is then already recorded.
        let time = self.now();
        let now = (self.uptime)();
        let jump = self.inner.lock().doubted_jump(now);
        jump.map_or(time, |jump| time.min(shown(jump.before, now)))
    }

    /// Describes the jump that [`Clock::cautious_now`] ignores, if there is one.
    pub fn jump_warning(&self) -> Option<String> {
        let now = (self.uptime)();
        let jump = self.inner.lock().doubted_jump(now)?;
        let ahead = (*self.base.borrow())?.saturating_sub(jump.before).max(0);
        is_off(ahead).then(|| format!(
            "the cluster's time has jumped ahead by {} s, which lifetimes ignore for another {} min: correct the \
             voters' clocks if they are wrong, or else extend the lifetimes that must not end then",
            ahead / 1000,
            (jump.doubted_until - now).as_secs().div_ceil(60)
        ))
    }

    /// Records that `time` has passed, because something is known to have happened then.
    pub fn is_past(&self, time: Option<Millis>) {
        self.past
            .fetch_max(time.unwrap_or_default(), Ordering::Relaxed);
    }

    /// Describes what is wrong with this host's clock. `None` if the clock is right or the cluster time is not known.
    pub fn problem(&self) -> Option<String> {
        self.problem_of("this host")
    }

    /// As [`Clock::problem`], with `host` as the host's name in the text, for readers on other hosts.
    pub fn problem_of(&self, host: &str) -> Option<String> {
        let ahead = self.ahead().filter(|ahead| is_off(*ahead))?;
        Some(format!("{host}'s clock is {}", describe(ahead)))
    }

    /// True once this node knows the cluster time.
    pub fn is_known(&self) -> bool {
        self.base.borrow().is_some()
    }

    /// Waits until this node knows the cluster time.
    pub async fn known(&self) {
        let mut base = self.base.subscribe();
        // The channel never closes: this clock owns the sender.
        let _known = base.wait_for(Option::is_some).await;
    }

    /// How far the host's clock is ahead of the cluster time, in milliseconds. `None` until the cluster time is known.
    pub fn ahead(&self) -> Option<i64> {
        let base = (*self.base.borrow())?;
        Some(of_host().cast_signed() - shown(base, (self.uptime)()).cast_signed())
    }

    /// On the leader: records the clock reading `reading` of `node`, and updates the median of the voters' clocks.
    /// Returns the cluster time, or `None` if it is not known.
    pub fn hear(&self, node: NodeId, reading: Millis, voters: &BTreeSet<NodeId>) -> Option<Millis> {
        let now = (self.uptime)();
        let mut inner = self.inner.lock();
        inner.readings.0.insert(node, (now, base(reading, now)));
        let before = *self.base.borrow();
        if let Some(median) = inner.readings.median(voters, now, before) {
            self.set(&mut inner, median, Duration::ZERO);
        }
        drop(inner);
        self.watch();
        (*self.base.borrow()).map(|base| shown(base, now))
    }

    /// Applies the leader's answer: the cluster time `reading` at some moment during `took`, the duration of the call.
    pub fn learn(&self, reading: Millis, took: Duration) {
        let middle = (self.uptime)().saturating_sub(took / 2);
        self.set(&mut self.inner.lock(), base(reading, middle), took / 2);
        self.watch();
    }

    /// Sets the cluster time, unless the known time differs from `to` by no more than the uncertainty `uncertainty`.
    fn set(&self, inner: &mut Inner, to: Base, uncertainty: Duration) {
        let now = (self.uptime)();
        inner.confirmed_at = Some(now);

        let uncertainty = uncertainty.as_millis() as u64 + 1;
        self.base.send_if_modified(|base| {
            let wrong = base.is_none_or(|base| base.abs_diff(to) > uncertainty);
            if wrong {
                if let Some(before) = *base
                    && before.abs_diff(to) > TOLERANCE.as_millis() as u64
                {
                    tracing::warn!(
                        ahead_ms = to.saturating_sub(before),
                        "the cluster's time has jumped"
                    );
                    if to > before {
                        let earlier = inner.doubted_jump(now);
                        inner.jump = Some(Jump {
                            before: earlier.map_or(before, |jump| jump.before.min(before)),
                            doubted_until: now + JUMP_DOUBT,
                        });
                    }
                }
                *base = Some(to);
            }
            wrong
        });
    }

    /// Logs when the host's clock goes wrong, and when it is right again.
    fn watch(&self) {
        let Some(ahead) = self.ahead() else { return };
        let is_off = is_off(ahead);
        if std::mem::replace(&mut self.inner.lock().is_reported, is_off) == is_off {
            return;
        }
        if is_off {
            tracing::warn!(
                "this host's clock is {}; the cluster uses the median of its voters' clocks",
                describe(ahead)
            )
        } else {
            tracing::info!("this host's clock is right again")
        }
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(
            self.now(),
        )))
    }
}

/// The host's clock, but only while no leader confirms the cluster time. Either of the two may be the wrong one then,
/// and only a connection to the other nodes can tell.
#[derive(Debug)]
pub struct UnconfirmedHostTime(pub Arc<Clock>);

impl TimeProvider for UnconfirmedHostTime {
    fn current_time(&self) -> Option<UnixTime> {
        let confirmed_at = self.0.inner.lock().confirmed_at;
        confirmed_at
            .is_none_or(|at| (self.0.uptime)() >= at + OFFLINE_AFTER)
            .then(|| UnixTime::since_unix_epoch(Duration::from_millis(of_host())))
    }
}

fn base(reading: Millis, at: Duration) -> Base {
    reading.cast_signed().saturating_sub(at.as_millis() as Base)
}

fn shown(base: Base, at: Duration) -> Millis {
    base.saturating_add(at.as_millis() as Base).max(0) as Millis
}

fn is_off(ahead: i64) -> bool {
    ahead.unsigned_abs() > TOLERANCE.as_millis() as u64
}

/// Describes the offset of a clock from the cluster time for people. `ahead` is in milliseconds.
fn describe(ahead: i64) -> String {
    let seconds = ahead.unsigned_abs() as f64 / 1000.0;
    if ahead < 0 {
        format!("{seconds:.1} s behind the cluster's time")
    } else {
        format!("{seconds:.1} s ahead of the cluster's time")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn median(bases: &[Base], voters: u64, before: Option<Base>) -> Option<Base> {
        let all = (1..).zip(bases);
        let all = all.map(|(node, base)| (node, (Duration::ZERO, *base)));
        Readings(all.collect()).median(&(1..=voters).collect(), Duration::ZERO, before)
    }

    #[test]
    fn one_clock_that_jumps_changes_nothing() {
        let year = 365 * 24 * 3_600_000;
        assert_eq!(median(&[10, 11, 12], 3, Some(11)), Some(11));
        for wrong in [-year, year] {
            assert!(matches!(
                median(&[10, 11, wrong], 3, Some(11)),
                Some(10..=11)
            ));
            // The same holds with one of three voters offline, and with two voters.
            assert!(matches!(median(&[10, wrong], 3, Some(11)), Some(10..=11)));
            assert_eq!(median(&[11, 11 + wrong], 2, Some(11)), Some(11));
        }
        // A majority that jumps is believed, as is a single voter.
        assert_eq!(
            median(&[10, 11 + year, 12 + year], 3, Some(11)),
            Some(11 + year)
        );
        assert_eq!(median(&[year], 1, Some(0)), Some(year));
    }

    #[test]
    fn less_than_a_majority_says_nothing() {
        assert_eq!(median(&[10], 3, Some(5)), None);
        assert_eq!(median(&[10, 10], 4, Some(5)), None);
        assert_eq!(median(&[], 1, None), None);
        let mut old = Readings([(1, (Duration::ZERO, 10))].into());
        assert_eq!(old.median(&[1].into(), OFFLINE_AFTER, None), None);
        // Readings of nodes without a vote are ignored.
        let mut learner = Readings([(7, (Duration::ZERO, 10))].into());
        assert_eq!(learner.median(&[1].into(), Duration::ZERO, None), None);
    }

    proptest! {
        #[test]
        fn it_is_within_what_any_majority_says(
            right in prop::collection::vec(-1000_i64..1000, 3..=3),
            wrong in prop::collection::vec(any::<i32>(), 0..=2),
            before in prop::option::of(-1000_i64..1000),
        ) {
            let mut all = right;
            all.extend(wrong.into_iter().map(i64::from));
            let is = median(&all, all.len() as u64, before).unwrap();
            prop_assert!((-1000..1000).contains(&is), "{is}");
        }
    }

    #[tokio::test]
    async fn it_is_the_hosts_until_it_is_known_and_the_leaders_from_then_on() {
        let leader = Clock::default();
        let follower = Clock::default();
        let voters = [1, 2, 3].into();
        assert!(follower.now().abs_diff(of_host()) < 1000);
        assert_eq!(follower.ahead(), None);
        let hour = 3_600_000;
        assert_eq!(leader.hear(1, of_host(), &voters), None);
        let time = leader.hear(2, of_host() + hour, &voters).unwrap();
        assert!(
            time.abs_diff(of_host()) < 1000,
            "without an earlier time, the lower of the two middle values counts"
        );
        let time = leader.hear(3, of_host() + 2 * hour, &voters).unwrap();
        assert!(time.abs_diff(of_host() + hour) < 1000);
        follower.learn(time, Duration::from_millis(10));
        follower.known().await;
        assert!(follower.now().abs_diff(of_host() + hour) < 1000);
        assert!(follower.ahead().unwrap().abs_diff(-3_600_000) < 1000);
        assert_eq!(
            describe(-hour.cast_signed()),
            "3600.0 s behind the cluster's time"
        );
        // A difference within the uncertainty of the call's duration changes nothing.
        let before = *follower.base.borrow();
        follower.learn(follower.now() - 1, Duration::from_millis(10));
        assert_eq!(*follower.base.borrow(), before);
        follower.learn(follower.now() + 100, Duration::from_millis(10));
        assert_ne!(*follower.base.borrow(), before);
    }

    #[test]
    fn lifetimes_follow_a_jump_only_if_it_lasts() {
        static UPTIME: AtomicU64 = AtomicU64::new(0);
        let clock = Clock::new(|| Duration::from_millis(UPTIME.load(Ordering::Relaxed)));
        let day = 86_400_000;
        for time in [day, 3 * day, 5 * day, day] {
            clock.learn(time, Duration::ZERO);
            assert_eq!((clock.now(), clock.cautious_now()), (time, day));
            assert_eq!(clock.jump_warning().is_some(), time != day);
        }

        clock.learn(2 * day, Duration::ZERO);
        UPTIME.store(1000, Ordering::Relaxed);
        assert_eq!(clock.cautious_now(), day + 1000);
        UPTIME.store(JUMP_DOUBT.as_millis() as u64, Ordering::Relaxed);
        assert_eq!(clock.cautious_now(), clock.now());
        assert_eq!(clock.jump_warning(), None);
    }

    #[test]
    fn the_hosts_clock_counts_only_without_a_leader() {
        static UPTIME: AtomicU64 = AtomicU64::new(0);
        let clock = Clock::new(|| Duration::from_secs(UPTIME.load(Ordering::Relaxed)));
        let host = UnconfirmedHostTime(Arc::new(clock));
        assert!(host.current_time().is_some());
        host.0.learn(1, Duration::ZERO);
        assert!(host.current_time().is_none());
        UPTIME.store(OFFLINE_AFTER.as_secs(), Ordering::Relaxed);
        assert!(host.current_time().is_some());
    }
}
