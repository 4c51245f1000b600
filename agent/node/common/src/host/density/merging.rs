//! The rule of `--merge-memory auto`: decides whether merging equal pages is currently worth its processor time. A pure
//! module.
//!
//! Merging helps if memory is low, or if many guests are idle (the memory of an idle guest does not change). Each trial
//! lasts a minute. If merging saved less than its processor time is worth, it pauses, each time for longer. Merged
//! pages stay merged during a pause.

#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::time::Duration;

use os::backoff::Backoff;

/// Memory is low if less than this is available, percent of all memory. At `VERY_LOW`, the cost of merging is ignored.
const LOW: u64 = 25;
const VERY_LOW: u64 = 10;
/// Number of idle guests from which merging is worth a trial.
const MANY: u32 = 8;
/// Duration of a trial.
const TRIAL: Duration = Duration::from_secs(60);
/// Bytes that a second of processor time must save.
const WORTH: f64 = (4 << 20) as f64;
/// The pauses after failed trials.
const RESTS: Backoff = Backoff::from_secs(60, 16 * 60);

/// Sleep time of the kernel between two scans, milliseconds.
pub const SLEEP_MS: u32 = 20;
/// Minimum number of pages in a scan.
const FEWEST: u32 = 100;
/// Maximum number of pages in a scan.
const MOST: u32 = 50_000;
/// Number of scans that should cover all pages: they take ten seconds. A page is merged after two scans with the same
/// content.
const SCANS: u64 = 500;
/// Maximum use of a processor, as a fraction.
const PART: f64 = 0.5;

/// The number of pages in a scan, adjusted step by step.
#[derive(Debug)]
pub struct Rate(u32);

impl Default for Rate {
    fn default() -> Self {
        Self(FEWEST)
    }
}

impl Rate {
    /// Returns the next number of pages in a scan. `pages` is the total of all processes, `scanner_part` the recent use
    /// of a processor.
    pub fn next(&mut self, pages: u64, scanner_part: f64) -> u32 {
        let ideal = u32::try_from(pages / SCANS).unwrap_or(MOST);
        let bearable = if scanner_part > PART {
            (f64::from(self.0) * PART / scanner_part) as u32
        } else {
            self.0.saturating_mul(2)
        };
        self.0 = ideal.min(bearable).clamp(FEWEST, MOST);
        self.0
    }
}

/// Measurements of the host.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HostSample {
    /// Time of the measurement, from any fixed start.
    pub at: Duration,
    /// Available memory, bytes.
    pub available: u64,
    /// Total memory, bytes.
    pub total: u64,
    /// Number of idle guests whose memory can be merged.
    pub idle: u32,
    /// Memory saved by merging, minus the kernel's own memory for it, bytes.
    pub profit: i64,
    /// Processor time used for merging, from any fixed start, seconds. `None` if unknown.
    pub scanner_seconds: Option<f64>,
}

impl HostSample {
    /// True if less than `percent` of all memory is available.
    fn is_below(&self, percent: u64) -> bool {
        u128::from(self.available) < u128::from(self.total) * u128::from(percent) / 100
    }

    /// True if merging has saved enough memory for its processor time since `start`.
    fn has_paid_off_since(&self, start: &Self) -> bool {
        // If the cost is unknown, assume half a processor.
        let cost = match (start.scanner_seconds, self.scanner_seconds) {
            (Some(before), Some(now)) => now - before,
            _ => self.at.saturating_sub(start.at).as_secs_f64() / 2.0,
        };
        (self.profit - start.profit) as f64 >= cost * WORTH
    }
}

/// A decision with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// True if the kernel should search for equal pages.
    pub run: bool,
    /// The reason, for users.
    pub reason: String,
}

/// The rule with its memory of earlier trials.
#[derive(Debug, Default)]
pub struct Rule {
    trial: Option<HostSample>,
    rest_until: Option<Duration>,
    rests: u32,
}

impl Rule {
    /// Decides based on the current measurements.
    pub fn judge(&mut self, sample: HostSample) -> Verdict {
        let is_low = sample.is_below(LOW);
        if !is_low && sample.idle < MANY {
            self.trial = None;
            return stop("memory is not low, and few guests are idle".to_owned());
        }

        let is_urgent = sample.is_below(VERY_LOW);
        if let Some(until) = self.rest_until {
            if sample.at < until && !is_urgent {
                return resting((until - sample.at).as_secs() + 1);
            }
            self.rest_until = None;
        }

        let trial = *self.trial.get_or_insert(sample);
        if sample.at.saturating_sub(trial.at) >= TRIAL && !is_urgent {
            if !sample.has_paid_off_since(&trial) {
                return self.begin_rest(sample.at);
            }
            self.rests = 0;
            self.trial = Some(sample);
        }

        let reason = if is_low {
            "memory is low"
        } else {
            "many guests are idle"
        };
        Verdict {
            run: true,
            reason: reason.to_owned(),
        }
    }

    /// Pauses after a failed trial, each time for longer.
    fn begin_rest(&mut self, now: Duration) -> Verdict {
        let rest = RESTS.pause(self.rests);
        self.trial = None;
        self.rests += 1;
        self.rest_until = Some(now + rest);
        resting(rest.as_secs())
    }
}

fn stop(reason: String) -> Verdict {
    Verdict { run: false, reason }
}

fn resting(seconds: u64) -> Verdict {
    stop(format!(
        "it saved less memory than it was worth; next trial in {seconds} s"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: u64) -> HostSample {
        HostSample {
            at: Duration::from_secs(at),
            available: 80,
            total: 100,
            idle: 0,
            profit: 0,
            scanner_seconds: Some(0.0),
        }
    }

    #[test]
    fn the_rate_follows_what_there_is_and_what_it_costs() {
        let mut rate = Rate::default();
        assert_eq!(rate.next(0, 0.0), 100);
        // Ten seconds for a million pages, reached step by step.
        let rates: Vec<u32> = (0..6).map(|_| rate.next(1_000_000, 0.3)).collect();
        assert_eq!(rates, [200, 400, 800, 1600, 2000, 2000]);
        // The scan used a whole processor: halve the pages.
        assert_eq!(rate.next(1_000_000, 1.0), 1000);
        assert_eq!(rate.next(1_000_000, 0.5), 2000);
        assert_eq!(rate.next(100_000, 0.5), 200);
    }

    #[test]
    fn it_runs_when_memory_is_low_or_many_guests_are_idle() {
        let mut rule = Rule::default();
        assert!(!rule.judge(sample(0)).run);
        let low = HostSample {
            available: 20,
            ..sample(1)
        };
        assert_eq!(rule.judge(low).reason, "memory is low");
        assert!(!rule.judge(sample(2)).run);
        let idle = HostSample {
            idle: 8,
            ..sample(3)
        };
        let verdict = rule.judge(idle);
        assert_eq!(
            (verdict.run, verdict.reason.as_str()),
            (true, "many guests are idle")
        );
        assert!(
            !rule
                .judge(HostSample {
                    idle: 7,
                    ..sample(4)
                })
                .run
        );
    }

    #[test]
    fn it_goes_on_as_long_as_it_pays_and_rests_longer_each_time_it_does_not() {
        let mut rule = Rule::default();
        let see = |rule: &mut Rule, at: u64, profit_mib: i64, seconds: f64| {
            rule.judge(HostSample {
                idle: 20,
                profit: profit_mib << 20,
                scanner_seconds: Some(seconds),
                ..sample(at)
            })
            .run
        };
        assert!(see(&mut rule, 0, 0, 0.0));
        assert!(see(&mut rule, 59, 0, 6.0));
        // 100 MiB for 6 seconds of processor time.
        assert!(see(&mut rule, 60, 100, 6.0));
        assert!(see(&mut rule, 119, 100, 12.0));
        // Only 1 MiB for another 6 seconds.
        assert!(!see(&mut rule, 120, 101, 12.0));
        assert!(!see(&mut rule, 179, 101, 12.0));
        assert!(see(&mut rule, 180, 101, 12.0));
        assert!(!see(&mut rule, 240, 101, 18.0));
        assert!(
            !see(&mut rule, 359, 101, 18.0),
            "the second pause lasts two minutes"
        );
        assert!(see(&mut rule, 360, 101, 18.0));
        // Merging is worth its cost again: the next pause is short again.
        assert!(see(&mut rule, 420, 400, 20.0));
        assert!(!see(&mut rule, 480, 400, 26.0));
        assert!(see(&mut rule, 540, 400, 26.0));
    }

    #[test]
    fn the_price_does_not_matter_when_there_is_hardly_any_memory() {
        let mut rule = Rule::default();
        let idle = |at| HostSample {
            idle: 20,
            scanner_seconds: None,
            ..sample(at)
        };
        assert!(rule.judge(idle(0)).run);
        assert!(!rule.judge(idle(60)).run);
        let urgent = |at| HostSample {
            available: 9,
            ..idle(at)
        };
        assert!(rule.judge(urgent(61)).run);
        assert!(rule.judge(urgent(500)).run);
    }
}
