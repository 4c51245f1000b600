//! Limits how much work of one kind runs on this node at once, so that the first requests of a burst finish early.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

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

/// Gives out turns: to each owner in the order of the requests, and to the owners in rotation.
#[derive(Debug)]
pub struct Turns {
    count: usize,
    /// Time after which a turn passes on, although its work continues. A large or stuck guest must not block the node.
    longest: Duration,
    free: Arc<Semaphore>,
    /// Only the first request of each owner waits for `free`. The others wait here.
    owners: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// Since when every request has had to wait, or when the last break ended.
    full_since: Mutex<Option<Instant>>,
    /// Returns whether threads wait for a processor. Always false without breaks.
    is_host_busy: fn() -> bool,
}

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
        let requested = Instant::now();
        let line = self.line_of(owner);
        let _first_of_owner = line.lock().await;
        // The semaphore is never closed.
        let permit = Arc::clone(&self.free).acquire_owned().await;
        self.take_break_if_due(requested.elapsed()).await;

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

    fn line_of(&self, owner: &str) -> Arc<tokio::sync::Mutex<()>> {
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
