//! The memory pressure of the host. Derived from the available memory, and from the time that processes wait for memory
//! (PSI, Documentation/accounting/psi.rst).

use std::{
    fs::File,
    io::{self, Write as _},
    os::{fd::OwnedFd, unix::fs::OpenOptionsExt as _},
    path::Path,
    time::Duration,
};

use os::{memory_limit::MemoryBudget, sys::readiness};
use tokio::io::{Interest, unix::AsyncFd};

/// The kernel's file with the time that processes wait for memory.
pub const PSI: &str = "/proc/pressure/memory";
/// Wakes the watcher after stalls of 0.2 s within 2 s. Without CAP_SYS_RESOURCE, the kernel accepts only windows that
/// are a multiple of 2 s. The kernel treats the last byte as the end of the text.
const TRIGGER: &[u8] = b"some 200000 2000000\0";
/// Thresholds of waiting time within ten seconds, percent. `SOME_WAIT`: from here on, waits of some processes mean that
/// memory is getting short. `ALL_WAIT`: from here on, waits of all processes mean that memory is short.
const SOME_WAIT: f64 = 10.0;
const ALL_WAIT: f64 = 20.0;
/// A lower level needs this much more available memory than its threshold, percent of all memory.
const BETTER: u64 = 2;
/// Time for which this must last before the level is lowered.
const CALM: Duration = Duration::from_secs(5);

/// The level of memory pressure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Enough memory is available.
    #[default]
    None,
    /// Memory is getting short.
    Some,
    /// Memory is short: new VMs and forks are refused.
    High,
}

/// The host's memory at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Pressure {
    pub level: Level,
    /// Available memory, bytes.
    pub available: u64,
    /// Total memory, bytes.
    pub total: u64,
    /// Share of the last ten seconds in which some process waited for memory, percent. `None` if the kernel does not
    /// report it.
    pub some: Option<f64>,
    /// Share of the last ten seconds in which all processes waited for memory, percent.
    pub full: Option<f64>,
}

impl Pressure {
    /// True if less than `percent` of all memory is available.
    fn is_below(&self, percent: u64) -> bool {
        u128::from(self.available) * 100 < u128::from(self.total) * u128::from(percent.min(100))
    }
}

/// Thresholds of available memory, percent of all memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// Below this, memory is getting short.
    pub some: u64,
    /// Below this, memory is short.
    pub high: u64,
}

/// Measurements at one moment: [`Pressure`] with an unset level.
pub type PressureSample = Pressure;

/// Derives the level from successive measurements.
#[derive(Debug)]
pub struct LevelTracker {
    bounds: Bounds,
    level: Level,
    /// Time since which the measurements are better than the current level.
    better_since: Option<Duration>,
}

impl LevelTracker {
    /// Starts at [`Level::None`].
    pub fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            level: Level::None,
            better_since: None,
        }
    }

    /// Returns the pressure for a measurement at time `at`, from any fixed start. The level rises at once, but falls
    /// only after [`CALM`].
    pub fn judge(&mut self, sample: PressureSample, at: Duration) -> Pressure {
        let now = self.level_of(&sample, 0);
        if now >= self.level {
            self.level = now;
            self.better_since = None;
        } else if self.level_of(&sample, BETTER) < self.level {
            let since = *self.better_since.get_or_insert(at);
            if at.saturating_sub(since) >= CALM {
                self.level = self.level_of(&sample, BETTER);
                self.better_since = None;
            }
        } else {
            self.better_since = None;
        }
        Pressure {
            level: self.level,
            ..sample
        }
    }

    /// Returns the level of a measurement. `stricter` is added to the thresholds, percent.
    fn level_of(&self, sample: &PressureSample, stricter: u64) -> Level {
        if sample.is_below(self.bounds.high + stricter) || sample.full >= Some(ALL_WAIT) {
            Level::High
        } else if sample.is_below(self.bounds.some + stricter) || sample.some >= Some(SOME_WAIT) {
            Level::Some
        } else {
            Level::None
        }
    }
}

/// Adds the waiting times to the figures of `budget`.
pub fn inspect(budget: MemoryBudget) -> io::Result<PressureSample> {
    let psi = match std::fs::read_to_string(PSI) {
        Ok(text) => Some(text),
        // The kernel was built or booted without PSI.
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::OPNOTSUPP.raw_os_error()) => {
            None
        }
        Err(error) => return Err(error),
    };

    Ok(PressureSample {
        level: Level::None,
        available: budget.available,
        total: budget.total,
        some: psi.as_deref().and_then(|psi| average(psi, "some")),
        full: psi.as_deref().and_then(|psi| average(psi, "full")),
    })
}

/// Returns the ten-second average in the line that begins with `what`.
fn average(psi: &str, what: &str) -> Option<f64> {
    let line = psi.lines().find_map(|line| line.strip_prefix(what))?;
    let word = line.split_whitespace().next()?;
    word.strip_prefix("avg10=")?.parse().ok()
}

/// Wakes the agent when processes start to wait for memory.
#[derive(Debug)]
pub struct Trigger(AsyncFd<OwnedFd>);

impl Trigger {
    /// Registers the trigger with the kernel. Fails if the kernel does not support it.
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut file = File::options()
            .read(true)
            .write(true)
            .custom_flags(rustix::fs::OFlags::NONBLOCK.bits() as i32)
            .open(path)?;
        file.write_all(TRIGGER)?;
        Ok(Self(readiness::watch_urgent(file.into())?))
    }

    /// Waits until processes wait for memory.
    pub async fn wait(&self) -> io::Result<()> {
        self.0.ready(Interest::PRIORITY).await?.clear_ready();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: Bounds = Bounds { some: 15, high: 5 };

    fn sample(percent: u64) -> PressureSample {
        PressureSample {
            available: percent << 20,
            total: 100 << 20,
            ..PressureSample::default()
        }
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn it_becomes_worse_at_once_and_better_after_a_while() {
        let mut judge = LevelTracker::new(BOUNDS);
        let mut see = |percent, second| judge.judge(sample(percent), at(second)).level;
        assert_eq!(see(50, 0), Level::None);
        assert_eq!(see(14, 1), Level::Some);
        assert_eq!(see(4, 2), Level::High);
        // A small improvement does not lower the level.
        assert_eq!(see(6, 3), Level::High);
        assert_eq!(see(6, 20), Level::High);
        assert_eq!(see(8, 21), Level::High);
        assert_eq!(see(8, 25), Level::High);
        assert_eq!(see(8, 26), Level::Some);
        assert_eq!(see(50, 27), Level::Some);
        assert_eq!(see(16, 30), Level::Some);
        assert_eq!(see(50, 31), Level::Some);
        assert_eq!(see(50, 36), Level::None);
    }

    #[test]
    fn waiting_counts_as_well() {
        let mut judge = LevelTracker::new(BOUNDS);
        let waiting = |some, full| PressureSample {
            some: Some(some),
            full: Some(full),
            ..sample(90)
        };
        assert_eq!(judge.judge(waiting(9.0, 0.0), at(0)).level, Level::None);
        assert_eq!(judge.judge(waiting(12.0, 0.0), at(1)).level, Level::Some);
        assert_eq!(judge.judge(waiting(40.0, 25.0), at(2)).level, Level::High);
    }

    #[test]
    fn bounds_of_all_memory_are_always_met() {
        let mut judge = LevelTracker::new(Bounds {
            some: 100,
            high: 100,
        });
        assert_eq!(judge.judge(sample(99), at(0)).level, Level::High);
        assert_eq!(judge.judge(sample(99), at(60)).level, Level::High);
    }

    #[test]
    fn the_kernels_averages_are_read() {
        let psi = "some avg10=1.50 avg60=0.00 avg300=0.00 total=7\nfull avg10=0.25 avg60=0.00 avg300=0.00 total=1\n";
        assert_eq!(
            (average(psi, "some"), average(psi, "full")),
            (Some(1.5), Some(0.25))
        );
        assert_eq!(average("", "some"), None);
    }

    #[tokio::test]
    async fn the_host_is_looked_at() {
        let sample = inspect(MemoryBudget {
            total: qemu::host::memory_bytes(),
            available: qemu::host::available_memory().unwrap(),
        })
        .unwrap();
        assert!(sample.total > 0 && sample.available <= sample.total);
        if sample.some.is_some() && rustix::process::geteuid().is_root() {
            Trigger::open(Path::new(PSI)).unwrap();
        }
        assert!(Trigger::open(Path::new("/proc/pressure/nothing")).is_err());
    }
}
