//! Limits the leader's messages to learners, so that its work does not grow with entries times nodes.
//!
//! A member gets one message with entries at a time, with all that is new. A pause after a message therefore collects
//! more entries for the next one. Commits need only the voters, which are never paced.

use std::time::Duration;

use tokio::time::Instant;

/// Each learner adds this much to the interval between two messages to any of them: all together get 2,000 a second.
const INTERVAL_PER_LEARNER: Duration = Duration::from_micros(500);
/// Bounds how far a learner lags behind in a large cluster.
const LONGEST_INTERVAL: Duration = Duration::from_millis(50);
/// This many messages need no pause after a quiet time. That is enough for the entries of one fork.
const BURST: u32 = 8;

/// The pace of the messages to one learner.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// When the messages so far would have ended at the regular interval.
    busy_until: Option<Instant>,
}

impl Pace {
    /// Counts a message at `now`, and returns how long the next one must wait.
    pub fn pause_after_message(&mut self, now: Instant, learners: usize) -> Duration {
        let interval = (INTERVAL_PER_LEARNER * learners as u32).min(LONGEST_INTERVAL);
        let busy_until = self.busy_until.map_or(now, |until| until.max(now)) + interval;
        self.busy_until = Some(busy_until);
        (busy_until - now).saturating_sub(interval * BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_passes_and_a_stream_is_paced() {
        let mut pace = Pace::default();
        let mut now = Instant::now();
        for _ in 0..2 {
            for _ in 0..BURST {
                assert_eq!(pace.pause_after_message(now, 100), Duration::ZERO);
            }
            for _ in 0..20 {
                let pause = pace.pause_after_message(now, 100);
                assert_eq!(pause, Duration::from_millis(50));
                now += pause;
            }
            now += Duration::from_secs(1);
        }
    }
}
