//! Timeouts in a process's own time: the time in which it waited neither for a CPU nor for the host's disks. On an
//! overloaded host, a healthy guest may run for only a second in a minute, so wall time does not tell whether it is broken.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

/// A rest of the time that is too short to look at the process again.
const PRECISION: Duration = Duration::from_millis(100);
/// A timer expires after this many times its timeout in any case, because a guest can cause delays itself.
const MAX_STRETCH: u32 = 60;

/// A timeout that stands still while its process is starved.
#[derive(Debug)]
pub struct OwnTimer {
    pid: u32,
    cgroup: Option<PathBuf>,
    delays_at_start: Delays,
    started_at: Instant,
    timeout: Duration,
    earliest_expiry: Instant,
}

impl OwnTimer {
    /// Waits for disks are known only for a process with a `cgroup` of its own. Without a process, wall time counts.
    pub fn start(pid: u32, cgroup: Option<&Path>, timeout: Duration) -> Self {
        let started_at = Instant::now();
        Self {
            pid,
            cgroup: cgroup.map(Path::to_owned),
            delays_at_start: Delays::of(pid, cgroup),
            started_at,
            timeout,
            earliest_expiry: started_at + timeout,
        }
    }

    /// The time at which to ask [`Self::has_expired`].
    pub fn earliest_expiry(&self) -> Instant {
        self.earliest_expiry
    }

    /// Returns whether the process has had its time. Otherwise updates [`Self::earliest_expiry`].
    pub fn has_expired(&mut self) -> bool {
        if Instant::now() < self.earliest_expiry {
            return false;
        }
        let delays = Delays::of(self.pid, self.cgroup.as_deref());
        self.has_expired_despite(delays.since(&self.delays_at_start))
    }

    fn has_expired_despite(&mut self, delay: Duration) -> bool {
        let stretched = (self.timeout + delay).min(self.timeout * MAX_STRETCH);
        self.earliest_expiry = self.started_at + stretched;
        self.earliest_expiry <= Instant::now() + PRECISION
    }

    pub async fn expired(mut self) {
        while !self.has_expired() {
            sleep_until(self.earliest_expiry).await;
        }
    }

    /// Returns the result of `work`, or `None` if the timer expires first.
    pub async fn limit<T>(self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            result = work => Some(result),
            () = self.expired() => None,
        }
    }
}

/// How long a process has waited for the host. A delay that the kernel does not report counts as zero.
#[derive(Debug)]
struct Delays {
    /// The time in a run queue, by the id of the thread.
    cpu: BTreeMap<OsString, Duration>,
    /// The time in which a thread waited for a disk, and no other thread could run.
    disk: Duration,
}

impl Delays {
    fn of(pid: u32, cgroup: Option<&Path>) -> Self {
        let threads = fs::read_dir(format!("/proc/{pid}/task"));
        let threads = threads.into_iter().flatten().flatten();
        Self {
            cpu: threads
                .filter_map(|thread| Some((thread.file_name(), run_delay(&thread.path())?)))
                .collect(),
            disk: cgroup.and_then(io_stall).unwrap_or_default(),
        }
    }

    /// Threads wait at the same time, so only the longest of their delays counts.
    fn since(&self, before: &Self) -> Duration {
        let cpu = self.cpu.iter().map(|(thread, delay)| {
            delay.saturating_sub(before.cpu.get(thread).copied().unwrap_or_default())
        });
        cpu.max().unwrap_or_default() + self.disk.saturating_sub(before.disk)
    }
}

fn run_delay(thread: &Path) -> Option<Duration> {
    // The fields are the time on a CPU, the time in its queue, and the number of time slices.
    let statistics = fs::read_to_string(thread.join("schedstat")).ok()?;
    let nanoseconds = statistics.split(' ').nth(1)?.parse().ok()?;
    Some(Duration::from_nanos(nanoseconds))
}

/// Reads the kernel's pressure stall information (PSI).
fn io_stall(cgroup: &Path) -> Option<Duration> {
    let pressure = fs::read_to_string(cgroup.join("io.pressure")).ok()?;
    let full = pressure.lines().find(|line| line.starts_with("full "))?;
    let (_, microseconds) = full.split_once("total=")?;
    microseconds.parse().ok().map(Duration::from_micros)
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
        let mut timer = OwnTimer::start(0, None, LIMIT);
        while !timer.has_expired_despite(begun.elapsed().mul_f64(1.0 - share)) {
            sleep_until(timer.earliest_expiry()).await;
        }
        begun.elapsed().as_secs_f64()
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_of_a_guest_passes_with_its_share_of_a_processor() {
        assert_eq!(seconds_with(1.0).await.round(), 25.0);
        assert_eq!(seconds_with(0.5).await.round(), 50.0);
        assert!((1240.0..1251.0).contains(&seconds_with(0.02).await));
        assert_eq!(seconds_with(0.0).await.round(), 1500.0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_on_a_disk_is_left_out() {
        let cgroup = tempfile::tempdir().unwrap();
        let pressure = cgroup.path().join("io.pressure");
        fs::write(
            &pressure,
            "some avg10=0.00 total=2000000\nfull avg10=0.00 total=1000000\n",
        )
        .unwrap();

        let begun = Instant::now();
        let timer = OwnTimer::start(0, Some(cgroup.path()), LIMIT);
        fs::write(
            &pressure,
            "some avg10=0.00 total=9000000\nfull avg10=0.00 total=4000000\n",
        )
        .unwrap();
        timer.expired().await;
        assert_eq!(begun.elapsed(), LIMIT + Duration::from_secs(3));
    }

    #[test]
    fn a_thread_that_shares_its_processor_is_delayed() {
        const DELAY: Duration = Duration::from_millis(50);
        let pid = std::process::id();
        let before = Delays::of(pid, None);
        let mut processor = CpuSet::new();
        processor.set(sched_getcpu());

        let is_delayed = AtomicBool::new(false);
        let watch = || {
            sched_setaffinity(None, &processor).unwrap();
            for _ in (0..1_000_000).take_while(|_| !is_delayed.load(Relaxed)) {
                is_delayed.fetch_or(Delays::of(pid, None).since(&before) > DELAY, Relaxed);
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
        OwnTimer::start(0, None, LIMIT).expired().await;
        assert_eq!(begun.elapsed(), LIMIT);
    }
}
