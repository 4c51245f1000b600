//! The time of a run. It stands still while any code runs.

use std::{
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::Duration,
};

/// The time between two steps. Every message and every blocking call takes at least this long.
pub const TICK: Duration = Duration::from_millis(2);

/// The date at which every run begins, in seconds since 1970.
const EPOCH: u64 = 1_800_000_000;

static TICKS: AtomicU64 = AtomicU64::new(0);
static CLOCK_ERROR_MS: AtomicI64 = AtomicI64::new(0);

/// The time since the run began.
pub fn now() -> Duration {
    Duration::from_millis(TICK.as_millis() as u64 * TICKS.load(Ordering::Relaxed))
}

pub fn advance() {
    TICKS.fetch_add(1, Ordering::Relaxed);
}

/// Sets how far the wall clock is ahead, for the host that runs next.
pub fn set_clock_error(millis: i64) {
    CLOCK_ERROR_MS.store(millis, Ordering::Relaxed);
}

/// The time since 1970, by the clock of the host that runs.
pub fn wall_clock() -> Duration {
    let exact = EPOCH * 1000 + now().as_millis() as u64;
    Duration::from_millis(exact.saturating_add_signed(CLOCK_ERROR_MS.load(Ordering::Relaxed)))
}
