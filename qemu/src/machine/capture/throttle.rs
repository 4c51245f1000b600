//! Slows a guest down that writes faster than a capture copies its memory or flushes its disk.
//!
//! QEMU throttles processors only during its own migrations. So the guest is stopped for a moment again and again,
//! which works with any accelerator and kernel.

use std::{pin::pin, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use super::prepared::LONGEST_COPY;
use crate::machine::{
    disk_rates,
    errors::MachineError,
    instance::{DiskRates, Instance},
};

/// How long the guest is paused and then runs, at each level. Without a time of its own, it runs from one QMP command
/// to the next. The longest stop is the limit of QEMU's migration.
const LEVELS: [(Duration, Duration); 4] = [
    (LONGEST_COPY, Duration::from_millis(8)),
    (LONGEST_COPY, Duration::ZERO),
    (Duration::from_millis(80), Duration::ZERO),
    (Duration::from_millis(300), Duration::ZERO),
];
/// The most long rounds of one capture. Enough to try all levels, and to halve 1 TiB down to a short round.
const MAX_LONG_ROUNDS: u32 = 20;
/// The limit for a guest whose disk is flushed slowly, bytes a second. Any disk keeps up with it.
const DISK_RATE: u64 = 16 << 20;

/// How far one capture has slowed its guest down.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// An index of [`LEVELS`]. `None` while the guest runs freely.
    level: Option<usize>,
    /// When the first level began.
    since: Option<Instant>,
    long_rounds: u32,
    /// Whether the guest has outrun the copy even at the last level.
    has_failed: bool,
    is_disk_limited: bool,
}

impl Throttle {
    /// Slows the guest down further, unless it has written at most half as much during a long round as that has copied.
    pub fn note_long_round(&mut self, copied_pages: usize, written_pages: usize) {
        self.long_rounds += 1;
        if written_pages <= copied_pages / 2 {
            return;
        }

        let next = self.level.map_or(0, |level| level + 1);
        self.has_failed = next == LEVELS.len();
        self.level = Some(next.min(LEVELS.len() - 1));
        self.since.get_or_insert_with(Instant::now);
    }

    /// Whether the capture must go on to the pause, however much is left to copy.
    pub fn is_exhausted(&self) -> bool {
        self.has_failed || self.long_rounds >= MAX_LONG_ROUNDS
    }

    /// For how long the guest has been slowed down, if at all.
    pub fn duration(&self) -> Option<Duration> {
        self.since.map(|since| since.elapsed())
    }

    /// Completes `work` while the guest is slowed down. A guest that ran continues afterwards.
    pub async fn during<T>(
        &self,
        vm: &mut Instance,
        work: impl Future<Output = T>,
    ) -> Result<T, MachineError> {
        let Some((stop_time, run_time)) = self.level.map(|level| LEVELS[level]) else {
            return Ok(work.await);
        };
        if !vm.is_running().await? {
            return Ok(work.await);
        }

        let mut work = pin!(work);
        loop {
            vm.pause().await?;
            let result = timeout(stop_time, &mut work).await;
            vm.cont().await?;
            vm.drain_events();

            if let Ok(result) = result {
                return Ok(result);
            }
            if !run_time.is_zero() {
                sleep(run_time).await;
            }
        }
    }

    /// Limits the guest's disks. Returns whether that has changed their rate, so that another flush would be shorter.
    pub async fn limit_disks(&mut self, vm: &Instance) -> Result<bool, MachineError> {
        if self.is_disk_limited {
            return Ok(false);
        }
        // Without known limits, they could not be restored.
        let Some(usual) = vm.disk_rates else {
            return Ok(false);
        };
        if (1..=DISK_RATE).contains(&usual.bytes) {
            return Ok(false);
        }

        self.is_disk_limited = true;
        disk_rates::set(
            vm,
            DiskRates {
                bytes: DISK_RATE,
                ..usual
            },
        )
        .await?;
        Ok(true)
    }

    pub fn has_limited_disks(&self) -> bool {
        self.is_disk_limited
    }

    /// Restores the limits of the disks. After a crash of the agent, the next one sets them.
    pub async fn release(self, vm: &mut Instance) -> Result<(), MachineError> {
        if self.is_disk_limited
            && let Some(usual) = vm.disk_rates.take()
        {
            disk_rates::set(vm, usual).await?;
            vm.disk_rates = Some(usual);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_guest_that_keeps_up_with_the_copy_is_slowed_down() {
        let mut throttle = Throttle::default();
        throttle.note_long_round(800, 400);
        assert_eq!(throttle.duration(), None);

        for level in 0..LEVELS.len() {
            throttle.note_long_round(800, 401);
            throttle.note_long_round(800, 100);
            assert_eq!(throttle.level, Some(level));
            assert!(!throttle.is_exhausted());
        }

        throttle.note_long_round(800, 800);
        assert!(throttle.is_exhausted() && throttle.duration().is_some());
    }

    #[test]
    fn a_guest_that_writes_only_between_the_rounds_exhausts_the_throttle() {
        let mut throttle = Throttle::default();
        for _ in 0..MAX_LONG_ROUNDS {
            assert!(!throttle.is_exhausted());
            throttle.note_long_round(80_000, 0);
        }
        assert!(throttle.is_exhausted());
    }
}
