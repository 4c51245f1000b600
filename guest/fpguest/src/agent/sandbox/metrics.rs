//! Measures the guest's use of processors, memory and disk.

use std::{
    fs, io, mem,
    time::{Duration, UNIX_EPOCH},
};

use fp_guest::sandbox::Sample;
use tokio::time::sleep;

use crate::agent::inspect::field;

/// How long the processors are observed.
const SAMPLE: Duration = Duration::from_millis(200);

/// Measures the current use.
pub async fn measure() -> io::Result<Sample> {
    let mut meter = Meter::start()?;
    sleep(SAMPLE).await;
    meter.sample()
}

/// Remembers the ticks of the processors between samples.
pub struct Meter((u64, u64));

impl Meter {
    pub fn start() -> io::Result<Self> {
        ticks().map(Self)
    }

    /// Takes a sample. The use of the processors is the average since the previous sample, or since the start.
    pub fn sample(&mut self) -> io::Result<Sample> {
        let (all, idle) = ticks()?;
        let (all_before, idle_before) = mem::replace(&mut self.0, (all, idle));
        let all = all.saturating_sub(all_before);
        let busy = all.saturating_sub(idle.saturating_sub(idle_before));
        let memory = fs::read_to_string("/proc/meminfo")?;
        let total = field(&memory, "MemTotal:");
        let disk = rustix::fs::statvfs("/")?;
        Ok(Sample {
            at: UNIX_EPOCH.elapsed().map_err(io::Error::other)?.as_secs(),
            cpu_used_pct: 100 * busy / all.max(1),
            mem_total: total,
            mem_used: total.saturating_sub(field(&memory, "MemAvailable:")),
            mem_cache: field(&memory, "Cached:"),
            disk_total: disk.f_blocks * disk.f_frsize,
            disk_used: disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize,
        })
    }
}

/// Returns all ticks of the processors, and the idle ones: see proc_stat(5).
fn ticks() -> io::Result<(u64, u64)> {
    let stat = fs::read_to_string("/proc/stat")?;
    let times = stat
        .split_whitespace()
        .skip(1)
        .take(8)
        .flat_map(str::parse::<u64>);
    Ok((times.clone().sum(), times.skip(3).take(2).sum()))
}
