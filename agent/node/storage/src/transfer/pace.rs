//! Schedules sent data: limits the rate, and sends pages for which a guest waits before all others.

use std::time::Duration;

use common::foreground::{Foreground, InForeground, Shift};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// How far sent data may be ahead of the rate limit.
const BURST: Duration = Duration::from_millis(20);
/// For how long urgent data stops all other data.
const GRACE: Duration = Duration::from_secs(1);

/// Schedules the data that this node sends.
#[derive(Debug)]
pub struct Pace {
    /// Maximum rate in bytes a second; `None` for no limit.
    rate: Option<u64>,
    /// Times until which the rate limit is used up, in total and by urgent data alone.
    paid_until: Mutex<BudgetUsed>,
    /// The answers for which a guest waits.
    urgent: Foreground,
}

/// Times until which the rate limit is used up.
#[derive(Debug)]
struct BudgetUsed {
    all: Instant,
    urgent: Instant,
}

impl Pace {
    /// `rate` is the limit in bytes a second.
    pub fn new(rate: Option<u64>) -> Self {
        Self {
            rate,
            paid_until: Mutex::new(BudgetUsed {
                all: Instant::now(),
                urgent: Instant::now(),
            }),
            urgent: Foreground::new(GRACE),
        }
    }

    /// Waits until `bytes` bytes may be sent. Urgent data waits only for earlier urgent data; other data is delayed to
    /// keep the total rate.
    pub async fn wait(&self, bytes: usize, urgent: bool, shift: &mut Shift) {
        if !urgent {
            self.urgent.wait_for_turn(shift).await;
        }

        let Some(rate) = self.rate else { return };
        let now = Instant::now();
        let takes = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let until = {
            let mut paid = self.paid_until.lock();
            paid.all = paid.all.max(now) + takes;
            if urgent {
                paid.urgent = paid.urgent.max(now) + takes;
                paid.urgent
            } else {
                paid.all
            }
        };
        if until > now + BURST {
            sleep_until(until - BURST).await;
            *shift = Shift::begin();
        }
    }

    /// Delays all data that is not urgent until the result is dropped.
    pub fn prioritize(&self) -> InForeground<'_> {
        self.urgent.enter()
    }
}
