//! A token bucket with a fair queue.

use std::sync::Arc;

use parking_lot::RwLock;
use tokio::{
    sync::{Mutex, Notify},
    time::timeout,
};

use super::bucket::Bucket;

/// Users of a limit take turns at about this frequency, so that a bulk transfer hardly delays the others.
const TURNS_PER_SECOND: u64 = 100;
/// Bounds of the bytes in one turn.
const MIN_TURN: u64 = 1 << 10;
const MAX_TURN: u64 = 64 << 10;

/// A limit on bytes a second. The default is no limit.
#[derive(Debug, Default)]
pub struct RateLimit {
    bucket: RwLock<Arc<Bucket>>,
    changed: Notify,
    /// Callers queue for this lock in the order of their arrival. So each process has one reservation at a time, and
    /// processes that share a bucket take turns.
    queue: Mutex<()>,
}

impl RateLimit {
    /// Sets the bytes a second, also for callers of this process that are waiting. 0 removes the limit.
    pub fn set(&self, rate: u64) {
        if self.bucket.read().set_rate(rate) {
            self.changed.notify_waiters();
        }
    }

    /// Returns the bytes a second, or `None` without a limit.
    pub fn get(&self) -> Option<u64> {
        Some(self.bucket.read().rate()).filter(|rate| *rate != 0)
    }

    /// How many bytes a bulk transfer should acquire at once.
    pub fn turn_bytes(&self) -> usize {
        let rate = self.get().unwrap_or(u64::MAX);
        (rate / TURNS_PER_SECOND).clamp(MIN_TURN, MAX_TURN) as usize
    }

    /// Uses another bucket, and its rate, also for callers that are waiting.
    pub(super) fn replace_bucket(&self, bucket: Bucket) {
        *self.bucket.write() = Arc::new(bucket);
        self.changed.notify_waiters();
    }

    /// Waits until `bytes` may pass. A call that is cancelled uses nothing.
    pub async fn acquire(&self, bytes: usize) {
        if self.get().is_some() {
            // Boxed, so that connections without a limit do not hold the memory of a timer.
            Box::pin(self.wait_in_queue(bytes)).await;
        }
    }

    async fn wait_in_queue(&self, bytes: usize) {
        let _turn = self.queue.lock().await;
        loop {
            let changed = self.changed.notified();
            let bucket = Arc::clone(&self.bucket.read());
            let Some(reservation) = bucket.reserve(bytes) else {
                return;
            };

            if reservation.delay.is_zero() || timeout(reservation.delay, changed).await.is_err() {
                return reservation.consume();
            }
        }
    }
}
