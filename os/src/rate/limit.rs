//! A token bucket with a fair queue.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::{
    sync::{Mutex, Notify},
    time::{Instant, timeout_at},
};

/// How much unused time can be made up for. It also covers late timers.
const BURST: Duration = Duration::from_millis(100);

/// A limit on bytes a second. The default is no limit.
#[derive(Debug, Default)]
pub struct RateLimit {
    /// 0 means no limit.
    rate: AtomicU64,
    changed: Notify,
    /// When the bytes that have passed were due. Callers queue for this lock in the order of their arrival.
    used_until: Mutex<Option<Instant>>,
}

impl RateLimit {
    /// Sets the bytes a second, also for callers that are waiting. 0 removes the limit.
    pub fn set(&self, rate: u64) {
        if self.rate.swap(rate, Ordering::SeqCst) != rate {
            self.changed.notify_waiters();
        }
    }

    /// Returns the bytes a second, or `None` without a limit.
    pub fn get(&self) -> Option<u64> {
        Some(self.rate.load(Ordering::SeqCst)).filter(|rate| *rate != 0)
    }

    /// Waits until `bytes` may pass. A call that is cancelled uses nothing.
    pub async fn acquire(&self, bytes: usize) {
        if self.get().is_some() {
            // Boxed, so that connections without a limit do not hold the memory of a timer.
            Box::pin(self.wait_in_queue(bytes)).await;
        }
    }

    async fn wait_in_queue(&self, bytes: usize) {
        let mut used_until = self.used_until.lock().await;
        loop {
            let changed = self.changed.notified();
            let Some(rate) = self.get() else { return };

            let now = Instant::now();
            let earliest = now - BURST;
            let start = used_until.map_or(earliest, |until| until.max(earliest));
            let due = start + Duration::from_secs_f64(bytes as f64 / rate as f64);

            if due <= now || timeout_at(due, changed).await.is_err() {
                *used_until = Some(due);
                return;
            }
        }
    }
}
