//! Pauses and time limits that double with each attempt.

use std::time::Duration;

/// The first and the longest pause of a series.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
}

impl Backoff {
    pub const fn from_millis(first: u64, longest: u64) -> Self {
        assert!(0 < first && first <= longest);
        Self {
            first: Duration::from_millis(first),
            longest: Duration::from_millis(longest),
        }
    }

    pub const fn from_secs(first: u64, longest: u64) -> Self {
        Self::from_millis(1000 * first, 1000 * longest)
    }

    /// Returns the pause that follows `earlier` pauses.
    pub fn pause(self, earlier: u32) -> Duration {
        let factor = 2_u32.saturating_pow(earlier);
        self.first.saturating_mul(factor).min(self.longest)
    }

    pub fn start(self) -> Pauses {
        Pauses {
            backoff: self,
            count: 0,
        }
    }
}

/// A series of pauses that has begun.
#[derive(Debug)]
pub struct Pauses {
    backoff: Backoff,
    count: u32,
}

impl Pauses {
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.backoff.pause(self.count);
        self.count = self.count.saturating_add(1);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest() {
        let backoff = Backoff::from_millis(10, 50);
        let mut pauses = backoff.start();
        let first_five = [(); 5].map(|()| pauses.next_pause().as_millis());

        assert_eq!(first_five, [10, 20, 40, 50, 50]);
        assert_eq!(backoff.pause(u32::MAX), Duration::from_millis(50));
    }
}
