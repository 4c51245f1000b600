//! Keeps no more bytes on their way to or from the bucket than the link carries promptly. Further requests would not
//! arrive sooner, and would delay the pages for which a guest waits.
//!
//! The *budget* grows while requests are quick, as TCP's window does. A slow request cuts it to what the link has
//! delivered meanwhile.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

const MIN_BUDGET: u64 = 512 << 10;
const MAX_BUDGET: u64 = 96 << 20;
/// After this time without requests, the budget begins anew: the link may have changed.
const IDLE: Duration = Duration::from_secs(10);
/// On a full link, requests in the background yield for this long after a guest has waited.
const YIELD_TIME: Duration = Duration::from_secs(1);

/// How urgent a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// A guest waits, or the request is small. It starts at once.
    Now,
    /// A guest or a user will wait. Only a link that was found to be full delays it.
    Soon,
    Later,
}

#[derive(Debug)]
pub struct Window {
    /// A request that takes longer has found the link full.
    slow: Duration,
    state: Mutex<State>,
    /// By [`Need`]. Keeps the waiting requests in order.
    queues: [tokio::sync::Mutex<()>; 3],
    has_room: Notify,
}

#[derive(Debug)]
struct State {
    budget: u64,
    /// True from a slow request until the budget has grown back.
    is_full: bool,
    /// Bytes of the running requests, by [`Need`].
    running: [u64; 3],
    /// Bytes of all finished requests.
    delivered: u64,
    used_at: Instant,
    awaited_at: Option<Instant>,
}

impl State {
    fn all_running(&self) -> u64 {
        self.running.iter().sum()
    }

    /// Each need may have one request, so that none starves.
    fn admits(&self, need: Need, bytes: u64) -> bool {
        let is_awaited = self.running[Need::Now as usize] > 0
            || self.awaited_at.is_some_and(|at| at.elapsed() < YIELD_TIME);
        let limit = match need {
            Need::Now => return true,
            Need::Soon if !self.is_full => MAX_BUDGET,
            Need::Later if self.is_full && is_awaited => 0,
            Need::Soon | Need::Later => self.budget,
        };
        self.running[need as usize] == 0 || self.all_running() + bytes <= limit
    }
}

impl Window {
    pub fn new(slow: Duration) -> Self {
        Self {
            slow,
            state: Mutex::new(State {
                budget: MIN_BUDGET,
                is_full: false,
                running: [0; 3],
                delivered: 0,
                used_at: Instant::now(),
                awaited_at: None,
            }),
            queues: Default::default(),
            has_room: Notify::new(),
        }
    }

    /// Waits until a request of `bytes` may start.
    pub async fn turn(&self, need: Need, bytes: u64) -> Turn<'_> {
        self.sized_turn(need, |_| bytes).await
    }

    /// Like [`Self::turn`], for a request whose size `size` derives from the budget of that moment.
    pub async fn sized_turn(&self, need: Need, size: impl Fn(u64) -> u64) -> Turn<'_> {
        let _first = self.queues[need as usize].lock().await;
        loop {
            let has_room = self.has_room.notified();
            if let Some(turn) = self.try_turn(need, &size) {
                return turn;
            }
            has_room.await;
        }
    }

    fn try_turn(&self, need: Need, size: impl Fn(u64) -> u64) -> Option<Turn<'_>> {
        let mut state = self.state.lock();
        if state.all_running() == 0 && state.used_at.elapsed() > IDLE {
            state.budget = MIN_BUDGET;
        }

        let bytes = size(state.budget);
        if !state.admits(need, bytes) {
            return None;
        }
        state.running[need as usize] += bytes;
        Some(Turn {
            window: self,
            need,
            bytes,
            begun: Instant::now(),
            delivered_before: state.delivered,
        })
    }

    /// The budget in bytes, if the link was found to be full.
    pub fn limit(&self) -> Option<u64> {
        let state = self.state.lock();
        state.is_full.then_some(state.budget)
    }
}

/// A running request. One that fails is dropped, and says nothing about the link.
#[derive(Debug)]
pub struct Turn<'a> {
    window: &'a Window,
    need: Need,
    pub bytes: u64,
    begun: Instant,
    delivered_before: u64,
}

impl Turn<'_> {
    /// Ends a request that has moved this many bytes over the link.
    pub fn finish(self, moved: u64) {
        let quick = self.window.slow / 2;
        let took = self.begun.elapsed();
        let mut state = self.window.state.lock();
        state.delivered += moved;

        if took > self.window.slow {
            let carried =
                (state.delivered - self.delivered_before) as f64 * quick.div_duration_f64(took);
            state.budget = state.budget.min(carried as u64).max(MIN_BUDGET);
            state.is_full = true;
        } else if took > quick && self.need == Need::Now {
            // Such a request is small, so others have delayed it.
            state.is_full = true;
        } else if took < quick && state.all_running() * 2 >= state.budget {
            // A budget that is hardly used is not known to be too small.
            state.budget = MAX_BUDGET.min(state.budget + moved);
            state.is_full &= state.budget < MAX_BUDGET / 2;
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.window.state.lock();
        state.running[self.need as usize] -= self.bytes;
        state.used_at = Instant::now();
        if self.need == Need::Now {
            state.awaited_at = Some(state.used_at);
        }
        self.window.has_room.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const SLOW: Duration = Duration::from_secs(2);
    const PIECE: u64 = 16 << 10;

    /// A link that sends the pieces of all requests in turns.
    struct Link {
        bytes_per_second: f64,
        free_at: Mutex<Instant>,
    }

    impl Link {
        fn new(bytes_per_second: f64) -> Self {
            Self {
                bytes_per_second,
                free_at: Mutex::new(Instant::now()),
            }
        }

        async fn carry(&self, turn: Turn<'_>) {
            sleep(Duration::from_millis(50)).await;
            let piece = PIECE.max(self.bytes_per_second as u64 / 500);
            for _ in 0..turn.bytes.div_ceil(piece) {
                let until = {
                    let mut free_at = self.free_at.lock();
                    *free_at = Instant::now().max(*free_at)
                        + Duration::from_secs_f64(piece as f64 / self.bytes_per_second);
                    *free_at
                };
                tokio::time::sleep_until(until).await;
            }
            let bytes = turn.bytes;
            turn.finish(bytes);
        }

        /// Runs until it is dropped.
        async fn download(&self, window: &Window) {
            let lane = async |_| {
                loop {
                    let size = |budget: u64| (budget / 8).clamp(128 << 10, 4 << 20);
                    self.carry(window.sized_turn(Need::Later, size).await).await;
                }
            };
            let _: Vec<()> = join_all((0..16).map(lane)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_guest_gets_half_of_a_slow_link() {
        let link = Link::new(500e3);
        let window = Window::new(SLOW);
        let guest = async {
            sleep(Duration::from_secs(20)).await;
            let begun = Instant::now();
            for _ in 0..40 {
                link.carry(window.turn(Need::Now, 128 << 10).await).await;
            }
            begun.elapsed()
        };

        let took = tokio::select! {
            () = link.download(&window) => unreachable!(),
            took = guest => took,
        };
        // The link alone needs 10 s. An equal share with 16 others would take 180 s.
        assert!(took < Duration::from_secs(30), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_background_fills_any_link() {
        for bytes_per_second in [500e3, 12e6, 120e6] {
            let link = Link::new(bytes_per_second);
            let window = Window::new(SLOW);
            let _endless =
                tokio::time::timeout(Duration::from_secs(30), link.download(&window)).await;

            let share = window.state.lock().delivered as f64 / (30.0 * bytes_per_second);
            assert!(share > 0.8, "{share} of {bytes_per_second}");
        }
    }
}
