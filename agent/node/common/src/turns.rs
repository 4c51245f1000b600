//! Limits how much work of one kind runs on this node at once, so that the first requests of a burst finish early.
//!
//! A node cannot know what a new job will ask of it, but each job asks for one thing at a time. So a job may begin if the line
//! would serve one request of each older job within [`LONGEST_BACKLOG`]. Its later requests then wait about that long once they
//! are overdue, and none of them needs to be refused.

mod line;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

use self::line::{Line, Place};

/// After all turns were taken for this long, no new one begins during a [`BREAK`], unless processors are idle.
const WORK: Duration = Duration::from_millis(1500);
/// Leaves a quarter of the time to guests, which have a lower priority than operations.
const BREAK: Duration = Duration::from_millis(500);
/// How often a break checks whether it is still of use.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// After this wait, a request that cannot be refused comes before those of older jobs.
const OVERDUE: Duration = Duration::from_secs(15);
/// Clients give a call 60 s. That leaves time for [`OVERDUE`], and for requests that cost three times the average.
const LONGEST_BACKLOG: Duration = Duration::from_secs(15);
/// How long a request watches its line before it predicts its wait. A shorter time would judge by one slow turn.
const PREDICT_AFTER: Duration = Duration::from_secs(5);

/// Gives out turns: to the owners in rotation, and to each owner's requests in the order of their [line](Line).
#[derive(Debug)]
pub struct Turns {
    /// Time after which a turn passes on, although its work continues. A large or stuck guest must not block the node.
    longest: Duration,
    free: Arc<Semaphore>,
    owners: Mutex<BTreeMap<String, Arc<Line>>>,
    /// Since when every request has had to wait, or when the last break ended.
    full_since: Mutex<Option<Instant>>,
    /// Returns whether threads wait for a processor. Always false without breaks.
    is_host_busy: fn() -> bool,
}

/// Who asks for a turn.
#[derive(Debug, Clone, Copy)]
pub struct Requester<'a> {
    pub owner: &'a str,
    /// How long ago the work began that this request continues. Older work comes first.
    pub seniority: Duration,
}

impl<'a> From<&'a str> for Requester<'a> {
    fn from(owner: &'a str) -> Self {
        Self {
            owner,
            seniority: Duration::ZERO,
        }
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

    /// Waits for a turn. Dropping the future gives up the place in line.
    pub async fn take(&self, owner: &str) -> Turn {
        self.take_after(owner.into(), async {}).await
    }

    /// Like [`Self::take`], but the request also waits for `gate` once it is the first of its owner and a turn is free.
    pub async fn take_after(&self, by: Requester<'_>, gate: impl Future<Output = ()>) -> Turn {
        self.take_from(&self.join(by, OVERDUE), gate).await
    }

    /// Like [`Self::take_after`], for the first request of a job. Gives up after `limit`, or once the line is too long for one
    /// more job. Until shortly before the limit, it lets older jobs finish.
    pub async fn take_within(
        &self,
        by: Requester<'_>,
        gate: impl Future<Output = ()>,
        limit: Duration,
    ) -> Result<Turn, TooLate> {
        let due_in = limit.saturating_sub(LONGEST_BACKLOG);
        let place = self.join(by, due_in);
        tokio::select! {
            biased;
            turn = self.take_from(&place, gate) => Ok(turn),
            too_late = watch(&place, due_in, limit) => Err(too_late),
        }
    }

    async fn take_from(&self, place: &Place, gate: impl Future<Output = ()>) -> Turn {
        place.wait_until_first().await;
        // The semaphore is never closed.
        let permit = Arc::clone(&self.free).acquire_owned().await;
        self.take_break_if_due(place.waited()).await;
        gate.await;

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

    fn join(&self, by: Requester<'_>, due_in: Duration) -> Place {
        let mut owners = self.owners.lock();
        owners.retain(|_, line| Arc::strong_count(line) > 1);
        let line = owners.entry(by.owner.to_owned()).or_default();
        line.join(by.seniority, due_in)
    }
}

/// Returns when a job that is overdue after `due_in` cannot begin within `limit`.
async fn watch(place: &Place, due_in: Duration, limit: Duration) -> TooLate {
    loop {
        sleep(PREDICT_AFTER / 5).await;
        let waited = place.waited();
        let backlog = place.backlog();

        // The line may shrink until the request is overdue, and a burst begins slowly. So an earlier prediction must be much further
        // beyond the limit.
        let margin = due_in.div_duration_f64(waited).max(1.0).powi(2);
        let is_hopeless = waited >= PREDICT_AFTER && backlog > LONGEST_BACKLOG.mul_f64(margin);
        if waited >= limit || is_hopeless {
            return TooLate(waited.max(due_in) + backlog);
        }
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
        let limit = Duration::from_secs(30);
        let begun = Instant::now();
        let outcomes = join_all((0..1000).map(async |number| {
            let owner = if number == 999 { "late" } else { "burst" };
            let turn = turns.take_within(owner.into(), async {}, limit).await;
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
        assert!(outcomes.iter().all(|(_, waited)| *waited <= limit));
        for (is_served, waited) in &outcomes[460..999] {
            assert!(!is_served && waited.as_secs() <= 15);
        }
        assert!(outcomes[999].0, "another owner has its own line");
    }

    #[tokio::test(start_paused = true)]
    async fn work_that_has_begun_is_finished_first_unless_other_work_is_overdue() {
        let turns = Turns::new(1, LONGEST_TURN);
        let begun = Instant::now();
        // Each job has ten steps of 100 ms.
        let ends = join_all((0..40).map(async |number| {
            sleep(Duration::from_millis(number)).await;
            let born = Instant::now();
            let mut longest_wait = Duration::ZERO;
            for _ in 0..10 {
                let by = Requester {
                    owner: "a",
                    seniority: born.elapsed(),
                };
                let asked = Instant::now();
                let _turn = turns.take_after(by, async {}).await;
                longest_wait = longest_wait.max(asked.elapsed());
                sleep(Duration::from_millis(100)).await;
            }
            (begun.elapsed().as_secs(), longest_wait.as_secs())
        }))
        .await;

        // In the order of the requests, no job would end before 36 s.
        assert!(ends[0].0 <= 3 && ends[20].0 <= 26, "{ends:?}");
        assert!(ends.iter().all(|(_, wait)| *wait <= 18), "{ends:?}");
    }

    /// Runs a job whose steps cost `steps` milliseconds. Returns its longest wait.
    async fn job(turns: &Turns, steps: &[u64]) -> Result<Duration, TooLate> {
        let born = Instant::now();
        let limit = Duration::from_secs(50);
        let mut turn = turns.take_within("a".into(), async {}, limit).await?;
        let mut longest_wait = born.elapsed();

        for (number, cost) in steps.iter().enumerate() {
            if number > 0 {
                let by = Requester {
                    owner: "a",
                    seniority: born.elapsed(),
                };
                let asked = Instant::now();
                drop(turn);
                // The client needs a moment for its next request.
                sleep(Duration::from_millis(20)).await;
                turn = turns.take_after(by, async {}).await;
                longest_wait = longest_wait.max(asked.elapsed());
            }
            sleep(Duration::from_millis(*cost)).await;
        }
        Ok(longest_wait)
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_is_refused_at_its_beginning_or_never_waits_too_long() {
        // An episode of a training run on a fast and on a slow host, and a job that consists of one command.
        let fast = [40, 230, 80, 85, 65, 70];
        let slow = [70, 400, 140, 150, 115, 125];
        let cases: [(&[u64], u64, usize); 5] = [
            (&fast, 100, 100),
            (&slow, 100, 100),
            (&fast, 300, 180),
            (&slow, 1000, 100),
            (&[40, 1500], 300, 40),
        ];

        for (steps, jobs, least_served) in cases {
            let turns = Turns::new(1, LONGEST_TURN);
            // The last jobs arrive when the first ones have filled the line.
            let outcomes = join_all((0..jobs).map(async |number| {
                sleep(Duration::from_millis(3000 * number / jobs)).await;
                job(&turns, steps).await
            }))
            .await;

            let waits = Vec::from_iter(outcomes.into_iter().flatten());
            let longest = waits.iter().max().unwrap();
            assert!(waits.len() >= least_served, "{steps:?}: {}", waits.len());
            assert!(longest.as_secs() < 55, "{steps:?}: {longest:?}");
        }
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
