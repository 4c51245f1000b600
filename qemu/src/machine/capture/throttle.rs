//! Slows a guest down that writes faster than a capture copies its memory or flushes its disk.
//!
//! QEMU throttles processors only during its own migrations. So the guest is stopped for a moment again and again,
//! which works with any accelerator and kernel.

use std::{pin::pin, time::Duration};

use tokio::time::{sleep, timeout};

use super::prepared::LONGEST_COPY;
use crate::machine::{
    disk_rates,
    errors::MachineError,
    instance::{DiskRates, Instance},
};

/// How long the guest stands still and then runs, at each level. Without a time of its own, it runs from one QMP command
/// to the next. The longest stop is the limit of QEMU's migration.
const LEVELS: [(Duration, Duration); 4] = [
    (LONGEST_COPY, Duration::from_millis(8)),
    (LONGEST_COPY, Duration::ZERO),
    (Duration::from_millis(80), Duration::ZERO),
    (Duration::from_millis(300), Duration::ZERO),
];
/// A flush that takes longer shows that the guest writes much to its disk.
const LONG_FLUSH: Duration = Duration::from_millis(100);
/// The limit for such a guest, bytes a second. Any disk keeps up with it.
const DISK_RATE: u64 = 16 << 20;

/// How far one capture has slowed its guest down.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// An index of [`LEVELS`]. `None` while the guest runs freely.
    level: Option<usize>,
    is_disk_limited: bool,
}

impl Throttle {
    /// Slows the guest down further, unless it has written at most half as much during a long round as that has copied.
    /// Returns false if the guest cannot be slowed down any more.
    pub fn note_long_round(&mut self, copied_pages: usize, written_pages: usize) -> bool {
        if written_pages <= copied_pages / 2 {
            return true;
        }

        let next = self.level.map_or(0, |level| level + 1);
        self.level = Some(next.min(LEVELS.len() - 1));
        next < LEVELS.len()
    }

    pub fn is_active(&self) -> bool {
        self.level.is_some()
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

    /// Limits the guest's disks after a long flush. Returns whether it did, so that another flush would be shorter.
    pub async fn note_flush(
        &mut self,
        vm: &Instance,
        took: Duration,
    ) -> Result<bool, MachineError> {
        if took <= LONG_FLUSH || self.is_disk_limited {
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
        assert!(throttle.note_long_round(800, 400) && !throttle.is_active());

        for level in 0..LEVELS.len() {
            assert!(throttle.note_long_round(800, 401) && throttle.note_long_round(800, 100));
            assert_eq!(throttle.level, Some(level));
        }
        assert!(!throttle.note_long_round(800, 800) && throttle.is_active());
    }
}
