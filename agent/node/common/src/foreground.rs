//! Divides time between work that somebody waits for, and background work.
//!
//! Background work stands still during a burst of foreground work. Once the foreground has been busy for longer than it
//! was idle, by a *grace* time, the background rests only as long as it has worked. So it gets half the time at least.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

/// Under sustained load, background work continues for this long at least. Timers are too coarse for shorter rests.
const SHORTEST_SHIFT: Duration = Duration::from_millis(10);

/// The work that somebody waits for.
#[derive(Debug)]
pub struct Foreground {
    count: watch::Sender<usize>,
    grace: Duration,
    load: Mutex<Load>,
}

#[derive(Debug)]
struct Load {
    /// How much longer the foreground was busy than idle. At most the grace time.
    excess: Duration,
    updated: Instant,
}

/// Counts as foreground work until it is dropped.
#[derive(Debug)]
pub struct InForeground<'a>(&'a Foreground);

/// The time since one piece of background work last rested.
#[derive(Debug)]
pub struct Shift(Instant);

impl Shift {
    pub fn begin() -> Self {
        Self(Instant::now())
    }
}

impl Foreground {
    pub fn new(grace: Duration) -> Self {
        Self {
            count: watch::Sender::new(0),
            grace,
            load: Mutex::new(Load {
                excess: Duration::ZERO,
                updated: Instant::now(),
            }),
        }
    }

    pub fn enter(&self) -> InForeground<'_> {
        self.update_excess();
        self.count.send_modify(|count| *count += 1);
        InForeground(self)
    }

    pub fn is_busy(&self) -> bool {
        *self.count.borrow() > 0
    }

    /// Waits until there is no foreground work, which may never happen.
    pub async fn idle(&self) {
        // The channel cannot close: `self` owns the sender.
        drop(self.count.subscribe().wait_for(|count| *count == 0).await);
    }

    /// Waits until background work may do its next piece.
    pub async fn wait_for_turn(&self, shift: &mut Shift) {
        let grace_left = self.grace - self.update_excess();
        let worked = shift.0.elapsed();
        if grace_left.is_zero() && worked < SHORTEST_SHIFT {
            return;
        }

        let _still_busy = timeout(grace_left.max(worked), self.idle()).await;
        *shift = Shift::begin();
    }

    fn update_excess(&self) -> Duration {
        let mut load = self.load.lock();
        let passed = std::mem::replace(&mut load.updated, Instant::now()).elapsed();
        load.excess = if self.is_busy() {
            self.grace.min(load.excess + passed)
        } else {
            load.excess.saturating_sub(passed)
        };
        load.excess
    }
}

impl Drop for InForeground<'_> {
    fn drop(&mut self) {
        self.0.update_excess();
        self.0.count.send_modify(|count| *count -= 1);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const GRACE: Duration = Duration::from_secs(2);
    const PIECE: Duration = Duration::from_millis(4);

    #[tokio::test(start_paused = true)]
    async fn background_work_waits_for_the_end_of_a_burst() {
        let foreground = Foreground::new(GRACE);
        let one = foreground.enter();
        let other = foreground.enter();

        let mut shift = Shift::begin();
        let mut turn = Box::pin(foreground.wait_for_turn(&mut shift));
        drop(one);
        assert!(timeout(GRACE / 2, &mut turn).await.is_err());
        drop(other);
        assert!(futures::poll!(turn).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn background_work_gets_half_the_time_under_any_load() {
        for (busy_ms, idle_ms) in [
            (1_000_000, 0),
            (1_900, 10),
            (100, 1),
            (1_000, 1_000),
            (3_000, 500),
        ] {
            let foreground = Foreground::new(GRACE);
            let load = async {
                loop {
                    let busy = foreground.enter();
                    sleep(Duration::from_millis(busy_ms)).await;
                    drop(busy);
                    sleep(Duration::from_millis(idle_ms)).await;
                }
            };
            let work = async {
                let mut shift = Shift::begin();
                for _ in 0..5_000 {
                    foreground.wait_for_turn(&mut shift).await;
                    sleep(PIECE).await;
                }
            };

            let begun = Instant::now();
            tokio::select! {
                biased;
                () = load => {}
                () = work => {}
            }
            let took = begun.elapsed();
            assert!(
                took < 2 * 5_000 * PIECE + 2 * GRACE,
                "{busy_ms} ms of {idle_ms}: {took:?}"
            );
        }
    }
}
