//! A common schedule for the periodic tasks of a process. Tasks that wait here wake together, so an idle agent wakes
//! once for all of them.

use std::{sync::LazyLock, time::Duration};

use tokio::time::{Instant, Sleep, sleep_until};

/// Interval of periodic checks that have nothing to watch.
pub const IDLE_TICK: Duration = Duration::from_secs(1);

/// Waits for the next multiple of `period` on the common schedule, which takes at most `period`. The period should
/// divide [`IDLE_TICK`], or be a multiple of it.
pub fn next_tick(period: Duration) -> Sleep {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let origin = *ORIGIN;
    let now = Instant::now();
    sleep_until(now + until_multiple(now - origin, period))
}

fn until_multiple(elapsed: Duration, period: Duration) -> Duration {
    let past = elapsed.as_nanos() % period.as_nanos().max(1);
    period - Duration::from_nanos(u64::try_from(past).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_end_at_multiples_of_the_period() {
        let ms = Duration::from_millis;
        for (elapsed, period, wait) in [
            (0, 250, 250),
            (1_990, 250, 10),
            (1_990, 1_000, 10),
            (2_001, 1_000, 999),
        ] {
            assert_eq!(until_multiple(ms(elapsed), ms(period)), ms(wait));
        }
    }
}
