//! The time of a run. It stands still while any code runs.

use std::{
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::Duration,
};

/// The shortest time between two steps, and the resolution of Tokio's timers.
pub const TICK: Duration = Duration::from_millis(1);
/// The time of an event that is not expected.
pub const NEVER: Duration = Duration::MAX;

/// The date at which every run begins, in seconds since 1970.
const EPOCH: u64 = 1_800_000_000;

static MILLIS: AtomicU64 = AtomicU64::new(0);
static CLOCK_ERROR_MS: AtomicI64 = AtomicI64::new(0);

/// The time since the run began.
pub fn now() -> Duration {
    Duration::from_millis(MILLIS.load(Ordering::Relaxed))
}

/// Jumps to `time`, but at least by a tick.
pub fn advance_to(time: Duration) {
    MILLIS.store(time.max(now() + TICK).as_millis() as u64, Ordering::Relaxed);
}

/// The monotonic clock of all hosts begins with this value, because code may subtract a few minutes from an instant.
pub const FIRST_UPTIME: Duration = Duration::from_secs(3600);

/// Sets how far the wall clock is ahead, for the host that runs next.
pub fn set_clock_error(millis: i64) {
    CLOCK_ERROR_MS.store(millis, Ordering::Relaxed);
}

/// The time since 1970, by the clock of the host that runs.
pub fn wall_clock() -> Duration {
    let exact = EPOCH * 1000 + now().as_millis() as u64;
    Duration::from_millis(exact.saturating_add_signed(CLOCK_ERROR_MS.load(Ordering::Relaxed)))
}
