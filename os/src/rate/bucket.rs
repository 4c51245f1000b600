//! The state of a token bucket: two numbers, which several processes can share. No process ever waits for another, so
//! one that stops or dies holds nobody up.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use crate::sys::shared_words::SharedWords;

/// How much unused time can be made up for, in nanoseconds. It also covers late timers.
const BURST: u64 = 100_000_000;

/// The buckets of both directions. Helper processes outlive the agent, so a new layout needs new versions of them.
pub type SharedBuckets = SharedWords<4>;

#[derive(Debug)]
pub enum Bucket {
    Private([AtomicU64; 2]),
    /// The first or the second bucket of a mapping.
    Shared(Arc<SharedBuckets>, usize),
}

impl Default for Bucket {
    fn default() -> Self {
        Self::Private(Default::default())
    }
}

impl Bucket {
    fn words(&self) -> &[AtomicU64] {
        match self {
            Self::Private(words) => words,
            Self::Shared(mapping, index) => &mapping.get()[2 * index..],
        }
    }

    /// When the bytes that are reserved will have been due, on the clock of [`now`].
    fn used_until(&self) -> &AtomicU64 {
        &self.words()[1]
    }

    /// Bytes a second. 0 means no limit.
    pub fn rate(&self) -> u64 {
        self.words()[0].load(SeqCst)
    }

    /// Returns true if the rate has changed. All reservations are then void.
    pub fn set_rate(&self, rate: u64) -> bool {
        let has_changed = self.words()[0].swap(rate, SeqCst) != rate;
        if has_changed {
            self.used_until().store(0, SeqCst);
        }
        has_changed
    }

    /// Takes the next free time for `bytes`. `None` without a limit.
    pub fn reserve(&self, bytes: usize) -> Option<Reservation<'_>> {
        let rate = self.rate();
        let cost = (bytes as u64)
            .saturating_mul(1_000_000_000)
            .checked_div(rate)?;

        let now = now();
        let due_after = |used: u64| used.max(now.saturating_sub(BURST)).saturating_add(cost);
        let used = self.used_until().update(SeqCst, SeqCst, due_after);

        Some(Reservation {
            bucket: self,
            rate,
            cost,
            delay: Duration::from_nanos(due_after(used).saturating_sub(now)),
        })
    }
}

/// Time of a bucket. It is given back unless it is [used](Self::consume).
pub struct Reservation<'a> {
    bucket: &'a Bucket,
    rate: u64,
    /// In nanoseconds.
    cost: u64,
    /// How long the bytes must wait.
    pub delay: Duration,
}

impl Reservation<'_> {
    pub fn consume(mut self) {
        self.cost = 0;
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if self.cost != 0 && self.bucket.rate() == self.rate {
            let used_until = self.bucket.used_until();
            used_until.update(SeqCst, SeqCst, |used| used.saturating_sub(self.cost));
        }
    }
}

/// Nanoseconds of the host's monotonic clock, which all processes share. Follows the runtime's simulated clock in tests.
fn now() -> u64 {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(|| {
        // The two readings must be of one moment, so take the best of a few.
        let origins = (0..3).map(|_| {
            let uptime = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
            std::time::Instant::now() - uptime
        });
        origins.min().map_or_else(Instant::now, Instant::from_std)
    });
    ORIGIN.elapsed().as_nanos() as u64
}
