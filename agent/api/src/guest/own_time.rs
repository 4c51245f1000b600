//! A guest's own time: the time in which it did not wait for a processor. On an overloaded host, a healthy guest may
//! run for only a second in a minute, so the real time does not tell whether its agent is broken.

use std::{collections::BTreeMap, ffi::OsString, fs, time::Duration};

use tokio::time::{Instant, sleep};

/// A rest of the time that is too short to look at the process again.
const PRECISION: Duration = Duration::from_millis(100);

/// Returns when the process `pid` has had `time` of its own.
pub(super) async fn sleep_for(pid: u32, time: Duration) {
    let before = Delays::of(pid);
    sleep_without(time, || Delays::of(pid).longest_since(&before)).await;
}

/// Sleeps for `time`, and for the `delay` that has built up meanwhile.
async fn sleep_without(time: Duration, delay: impl Fn() -> Duration) {
    let begun = Instant::now();
    let mut rest = time;
    while rest > PRECISION {
        sleep(rest).await;
        rest = (time + delay()).saturating_sub(begun.elapsed());
    }
}

/// How long each thread of a process has waited for a processor, by its id.
struct Delays(BTreeMap<OsString, Duration>);

impl Delays {
    /// Empty if the process does not exist.
    fn of(pid: u32) -> Self {
        let threads = fs::read_dir(format!("/proc/{pid}/task"));
        let delays = threads.into_iter().flatten().filter_map(|thread| {
            let thread = thread.ok()?;
            // The fields are the time on a processor, the time in its queue, and the number of turns.
            let statistics = fs::read_to_string(thread.path().join("schedstat")).ok()?;
            let nanoseconds = statistics.split(' ').nth(1)?.parse().ok()?;
            Some((thread.file_name(), Duration::from_nanos(nanoseconds)))
        });
        Self(delays.collect())
    }

    /// Threads wait at the same time, so their delays are not added.
    fn longest_since(&self, before: &Self) -> Duration {
        let delays = self.0.iter().map(|(thread, delay)| {
            delay.saturating_sub(before.0.get(thread).copied().unwrap_or_default())
        });
        delays.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering::Relaxed},
        thread,
    };

    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(25);

    /// Returns the real seconds in which a guest with this share of a processor reaches [`LIMIT`].
    async fn seconds_with(share: f64) -> f64 {
        let begun = Instant::now();
        sleep_without(LIMIT, || begun.elapsed().mul_f64(1.0 - share)).await;
        begun.elapsed().as_secs_f64()
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_of_a_guest_passes_with_its_share_of_a_processor() {
        assert_eq!(seconds_with(1.0).await.round(), 25.0);
        assert_eq!(seconds_with(0.5).await.round(), 50.0);
        assert!((1240.0..1251.0).contains(&seconds_with(0.02).await));
    }

    #[test]
    fn a_thread_that_shares_its_processor_is_delayed() {
        const DELAY: Duration = Duration::from_millis(50);
        let pid = std::process::id();
        let before = Delays::of(pid);
        let mut processor = CpuSet::new();
        processor.set(sched_getcpu());

        let is_delayed = AtomicBool::new(false);
        let watch = || {
            sched_setaffinity(None, &processor).unwrap();
            for _ in (0..1_000_000).take_while(|_| !is_delayed.load(Relaxed)) {
                is_delayed.fetch_or(Delays::of(pid).longest_since(&before) > DELAY, Relaxed);
            }
        };
        thread::scope(|scope| {
            scope.spawn(watch);
            scope.spawn(watch);
        });

        assert!(is_delayed.into_inner());
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_process_the_real_time_counts() {
        let begun = Instant::now();
        sleep_for(0, LIMIT).await;
        assert_eq!(begun.elapsed(), LIMIT);
    }
}
