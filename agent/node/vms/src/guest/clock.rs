//! Keeps guests' clocks right. A guest is told the time in its greeting and after each stop of the VM. On a busy host,
//! that message arrives late. So the host then asks the guest for its time, which bounds the guest's offset from both
//! sides, and sends a correction until the offset is known to be small.

use std::time::Duration;

use guest::channel::{
    link::Link,
    message::{self, Note, note},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::now_ns;

/// Maximum known offset of a clock that counts as right, in nanoseconds.
const RIGHT: i64 = 15_000_000;
/// How long to wait for an answer before the next question.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Number of questions after which callers stop waiting for the clock: the guest may not support the question, may lie,
/// or the host may be too busy to measure.
const MAX_POLLS: u32 = 60;
/// Pause between later questions.
const PAUSE: Duration = Duration::from_secs(1);

/// The clock of a guest in one session.
#[derive(Debug)]
pub struct Clock {
    /// How many times the guest was told the time.
    reported: watch::Sender<u64>,
    /// The value of `reported` for which the clock was last set right, or given up.
    seen: watch::Sender<u64>,
    answer: watch::Sender<message::Clock>,
}

impl Clock {
    /// Creates the clock of a guest that was just told the time.
    pub fn just_notified() -> Self {
        Self {
            reported: watch::Sender::new(1),
            seen: watch::Sender::new(0),
            answer: watch::Sender::default(),
        }
    }

    /// Records that the guest was told the time again after a stop. Earlier measurements no longer apply.
    pub fn was_notified(&self) {
        self.reported.send_modify(|reported| *reported += 1);
    }

    /// Handles the guest's answer with its time.
    pub fn answered(&self, clock: message::Clock) {
        self.answer.send_replace(clock);
    }

    /// Waits until the clock has been set right since the guest was last told the time, or until that was given up.
    pub async fn is_right(&self) {
        let reported = *self.reported.borrow();
        let mut seen = self.seen.subscribe();
        // The channel cannot close: `self` owns the sender.
        let _there = seen.wait_for(|seen| *seen >= reported).await.is_ok();
    }

    /// Keeps the clock right until the session ends.
    pub async fn keep(&self, link: &Link) {
        let mut reported = self.reported.subscribe();
        let mut next = 1;
        loop {
            let number = *reported.borrow_and_update();
            tokio::select! {
                () = self.set_right(link, number, &mut next) => {
                    self.seen.send_replace(number);
                    if reported.changed().await.is_err() {
                        return;
                    }
                }
                // The guest was told the time again: measure from the start.
                _ = reported.changed() => {}
            }
        }
    }

    async fn set_right(&self, link: &Link, reported: u64, next: &mut u64) {
        let mut known = Bounds::default();
        let mut looks = 0;
        while !self.inspect(link, next, &mut known).await {
            looks += 1;
            if looks < MAX_POLLS {
                continue;
            }
            if looks == MAX_POLLS {
                tracing::debug!(?known, "cannot set a guest's clock right yet");
                self.seen.send_replace(reported);
            }
            sleep(PAUSE).await;
        }
    }

    /// Asks for the guest's time, and sends a correction if needed. Returns `true` if the clock is known to be right.
    async fn inspect(&self, link: &Link, next: &mut u64, known: &mut Bounds) -> bool {
        let ask = *next;
        *next += 1;
        let before = now_ns();
        link.note(&Note {
            what: Some(note::What::AskClock(ask)),
        });

        let mut answer = self.answer.subscribe();
        let answered = answer.wait_for(|answer| answer.ask == ask);
        let Ok(Ok(clock)) = timeout(TIMEOUT, answered)
            .await
            .map(|answer| answer.map(|clock| *clock))
        else {
            return false;
        };

        known.narrow(clock.ns, before, now_ns());
        if known.is_right() {
            return true;
        }
        if let Some(shift) = known.shift() {
            link.note(&Note {
                what: Some(note::What::ShiftClockNs(shift)),
            });
        }
        false
    }
}

/// Bounds of a clock's offset from the host's clock, in nanoseconds. Positive if the clock is ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bounds {
    least: i64,
    most: i64,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            least: i64::MIN,
            most: i64::MAX,
        }
    }
}

impl Bounds {
    /// Narrows the bounds: the clock showed `shown` at some moment between the host's times `before` and `after`.
    pub(super) fn narrow(&mut self, shown: u64, before: u64, after: u64) {
        let least = difference(shown, after);
        let most = difference(shown, before);
        let both = Self {
            least: self.least.max(least),
            most: self.most.min(most),
        };
        // If the bounds exclude each other, one of the clocks was set in the meantime: only the new bounds count.
        *self = if both.least <= both.most {
            both
        } else {
            Self { least, most }
        };
    }

    pub(super) fn is_right(self) -> bool {
        self.least >= -RIGHT && self.most <= RIGHT
    }

    /// Returns the correction that makes the clock right as far as is known, and adjusts the bounds to the corrected
    /// clock. `None` if the clock may be right already, so that more measurements are needed.
    pub(super) fn shift(&mut self) -> Option<i64> {
        let width = self.most.saturating_sub(self.least);
        let surely_off = self.least > RIGHT || self.most < -RIGHT;
        if !surely_off && width > 2 * RIGHT {
            return None;
        }
        let shift = -(self.least + width / 2);
        self.least = self.least.saturating_add(shift);
        self.most = self.most.saturating_add(shift);
        Some(shift)
    }
}

fn difference(shown: u64, now: u64) -> i64 {
    let difference = i128::from(shown) - i128::from(now);
    // Half the range of an `i64`, so that two differences can be added.
    let most = i128::from(i64::MAX / 2);
    difference.clamp(-most, most) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: i64 = 1_000_000;
    const NOW: u64 = 1_700_000_000_000_000_000;

    fn at(ms: i64) -> u64 {
        NOW.saturating_add_signed(ms * MS)
    }

    #[test]
    fn what_is_known_gets_narrower_and_says_by_how_much_to_set_it() {
        let mut known = Bounds::default();
        // Asked at 0, answered at 100 with 130: the clock is between 30 and 130 ahead.
        known.narrow(at(130), at(0), at(100));
        assert_eq!((known.least, known.most), (30 * MS, 130 * MS));
        assert_eq!(known.shift(), Some(-80 * MS));
        assert_eq!((known.least, known.most), (-50 * MS, 50 * MS));
        // The clock may be right now.
        assert_eq!((known.is_right(), known.shift()), (false, None));
        known.narrow(at(200), at(190), at(195));
        assert_eq!((known.least, known.most), (5 * MS, 10 * MS));
        assert!(known.is_right());
    }

    #[test]
    fn a_clock_that_somebody_set_meanwhile_is_known_anew() {
        let mut known = Bounds::default();
        known.narrow(at(0), at(0), at(1));
        known.narrow(at(1000), at(10), at(20));
        assert_eq!((known.least, known.most), (980 * MS, 990 * MS));
        assert_eq!(known.shift(), Some(-985 * MS));
    }

    #[test]
    fn a_lie_overflows_nothing() {
        let mut known = Bounds::default();
        for shown in [0, u64::MAX, NOW] {
            known.narrow(shown, at(0), at(1));
            known.shift();
            known.shift();
        }
    }
}
