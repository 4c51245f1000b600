//! Limits how much work of one kind runs on this node at once, so that the first requests of a burst finish early.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

/// After all turns were taken for this long, no new one begins during a [`BREAK`], unless processors are idle.
const WORK: Duration = Duration::from_millis(1500);
/// Leaves a quarter of the time to guests, which have a lower priority than operations.
const BREAK: Duration = Duration::from_millis(500);
/// How often a break checks whether it is still of use.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a request watches its line before it predicts its wait. A shorter time would judge by one slow turn.
const PREDICT_AFTER: Duration = Duration::from_secs(5);

/// Gives out turns: to each owner in the order of the requests, and to the owners in rotation.
#[derive(Debug)]
pub struct Turns {
    count: usize,
    /// Time after which a turn passes on, although its work continues. A large or stuck guest must not block the node.
    longest: Duration,
    free: Arc<Semaphore>,
    owners: Mutex<BTreeMap<String, Arc<Line>>>,
    /// Since when every request has had to wait, or when the last break ended.
    full_since: Mutex<Option<Instant>>,
    /// Returns whether threads wait for a processor. Always false without breaks.
    is_host_busy: fn() -> bool,
}

/// The requests of one owner.
#[derive(Debug, Default)]
struct Line {
    /// Only the first request waits for a free turn. The others wait here.
    first: tokio::sync::Mutex<()>,
    /// The number of requests that have got their turn.
    served: AtomicU32,
    /// Each waiting request has a reference.
    places: Arc<()>,
}

impl Line {
    fn waiting(&self) -> u32 {
        Arc::strong_count(&self.places) as u32 - 1
    }
}

/// A request would wait longer than its limit. Contains the expected wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooLate(pub Duration);

/// The right to work, until it is dropped or the longest time of a turn has passed.
#[derive(Debug)]
pub struct Turn {
    _holder: AbortOnDropHandle<()>,
}

impl Turns {
    pub fn new(count: usize, longest: Duration) -> Self {
        Self {
            count,
            longest,
            free: Arc::new(Semaphore::new(count)),
            owners: Mutex::default(),
            full_since: Mutex::default(),
            is_host_busy: || false,
        }
    }

    /// Adds breaks for guests, for work that has a higher priority than they have.
    pub fn with_breaks(self) -> Self {
        Self {
            is_host_busy: || qemu::host::is_busy().unwrap_or(false),
            ..self
        }
    }

    /// The number of turns that can be held at once.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Waits for a turn. Dropping the future gives up the place in line.
    pub async fn take(&self, owner: &str) -> Turn {
        self.take_after(owner, async {}).await
    }

    /// Like [`Self::take`], but the request also waits for `gate` once it is the first of its owner and a turn is free.
    pub async fn take_after(&self, owner: &str, gate: impl Future<Output = ()>) -> Turn {
        self.take_in(&self.line_of(owner), gate).await
    }

    /// Like [`Self::take_after`], but gives up as soon as the line moves too slowly for a turn within `limit`. The gate waits in
    /// the owner's line of `next`, behind requests of another kind.
    pub async fn take_within(
        &self,
        owner: &str,
        gate: impl Future<Output = ()>,
        next: &Self,
        limit: Duration,
    ) -> Result<Turn, TooLate> {
        let requested = Instant::now();
        let (line, next) = (self.line_of(owner), next.line_of(owner));
        let place = line.waiting() + 1;
        let before = [&line, &next].map(|line| line.served.load(Relaxed));

        let too_late = async {
            sleep(PREDICT_AFTER).await;
            loop {
                let served = line.served.load(Relaxed).wrapping_sub(before[0]);
                let others = next
                    .served
                    .load(Relaxed)
                    .wrapping_sub(before[1])
                    .saturating_sub(served);
                let ahead = place.saturating_sub(served) + next.waiting();
                let waited = requested.elapsed();
                let expected = waited + waited * ahead / served.max(others).max(1);

                // An early prediction may rest on a stall, so it must be further beyond the limit.
                let margin = (limit / 2).div_duration_f64(waited).max(1.0);
                if expected > limit.mul_f64(margin) {
                    return TooLate(expected);
                }
                sleep(PREDICT_AFTER / 5).await;
            }
        };
        tokio::select! {
            biased;
            turn = self.take_in(&line, gate) => Ok(turn),
            too_late = too_late => Err(too_late),
        }
    }

    async fn take_in(&self, line: &Line, gate: impl Future<Output = ()>) -> Turn {
        let requested = Instant::now();
        let _place = Arc::clone(&line.places);
        let _first_of_owner = line.first.lock().await;
        // The semaphore is never closed.
        let permit = Arc::clone(&self.free).acquire_owned().await;
        self.take_break_if_due(requested.elapsed()).await;
        gate.await;
        line.served.fetch_add(1, Relaxed);

        let longest = self.longest;
        let holder = tokio::spawn(async move {
            sleep(longest).await;
            drop(permit);
        });
        Turn {
            _holder: AbortOnDropHandle::new(holder),
        }
    }

    /// `waited` is how long the request has stood in line.
    async fn take_break_if_due(&self, waited: Duration) {
        if waited < POLL_INTERVAL {
            *self.full_since.lock() = None;
            return;
        }
        let full_since = *self.full_since.lock().get_or_insert_with(Instant::now);
        if full_since.elapsed() < WORK {
            return;
        }

        while full_since.elapsed() < WORK + BREAK && (self.is_host_busy)() {
            sleep(POLL_INTERVAL).await;
        }
        *self.full_since.lock() = Some(Instant::now());
    }

    fn line_of(&self, owner: &str) -> Arc<Line> {
        let mut owners = self.owners.lock();
        owners.retain(|_, line| Arc::strong_count(line) > 1);
        Arc::clone(owners.entry(owner.to_owned()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    const LONGEST_TURN: Duration = Duration::from_secs(3);

    #[tokio::test(start_paused = true)]
    async fn owners_alternate_and_each_keeps_its_order() {
        let turns = Turns::new(1, LONGEST_TURN);
        let served = Mutex::new(Vec::new());
        let _stuck = turns.take("c").await;
        let begun = Instant::now();

        join_all(["a1", "a2", "a3", "b1", "b2"].map(async |request| {
            let _turn = turns.take(&request[..1]).await;
            served.lock().push(request);
            sleep(Duration::from_millis(10)).await;
        }))
        .await;

        assert_eq!(*served.lock(), ["a1", "b1", "a2", "b2", "a3"]);
        assert_eq!(begun.elapsed().as_secs(), LONGEST_TURN.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_served_up_to_the_limit_and_the_rest_is_refused_early() {
        let turns = Turns::new(1, LONGEST_TURN);
        let unused = Turns::new(1, LONGEST_TURN);
        let limit = Duration::from_secs(30);
        let begun = Instant::now();
        let outcomes = join_all((0..1000).map(async |number| {
            let owner = if number == 999 { "late" } else { "burst" };
            let turn = turns.take_within(owner, async {}, &unused, limit).await;
            let waited = begun.elapsed();
            sleep(Duration::from_millis(100)).await;
            (turn.is_ok(), waited)
        }))
        .await;

        let served = outcomes
            .iter()
            .take_while(|(is_served, _)| *is_served)
            .count();
        assert!((285..=310).contains(&served), "{served}");
        for (is_served, waited) in &outcomes[310..999] {
            assert!(!is_served && *waited <= limit / 2);
        }
        assert_eq!(outcomes[998].1, PREDICT_AFTER);
        assert!(outcomes[999].0, "another owner has its own line");
    }

    #[tokio::test(start_paused = true)]
    async fn a_line_that_stands_still_while_the_next_one_moves_refuses_nothing() {
        let (turns, next) = (Turns::new(1, LONGEST_TURN), Turns::new(1, LONGEST_TURN));
        let calls = join_all((0..60).map(async |_| {
            let _turn = next.take("a").await;
            sleep(Duration::from_millis(300)).await;
        }));
        let starts = join_all((0..20).map(async |_| {
            let gate = async { drop(next.take("a").await) };
            turns
                .take_within("a", gate, &next, Duration::from_secs(30))
                .await
                .is_ok()
        }));
        let (_, served) = tokio::join!(biased; calls, starts);
        assert_eq!(served, [true; 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn full_turns_leave_a_quarter_of_the_time_to_guests_that_need_it() {
        let seconds_for_a_minute_of_work = async |is_host_busy| {
            let turns = Turns {
                is_host_busy,
                ..Turns::new(2, LONGEST_TURN)
            };
            let begun = Instant::now();
            join_all((0..1200).map(async |_| {
                let _turn = turns.take("a").await;
                sleep(Duration::from_millis(100)).await;
            }))
            .await;
            begun.elapsed().as_secs()
        };

        assert_eq!(seconds_for_a_minute_of_work(|| false).await, 60);
        let with_breaks = seconds_for_a_minute_of_work(|| true).await;
        assert!((75..=81).contains(&with_breaks), "{with_breaks}");
    }
}
