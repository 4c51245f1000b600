//! Measures the guest when it is asked. Regular samples would wake idle guests.

use std::{fs, io, time::Duration};

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::agent::inspect::field;

/// How long the processors are observed.
const SAMPLE: Duration = Duration::from_millis(200);

pub async fn measure() -> io::Result<Value> {
    let (all_before, idle_before) = ticks()?;
    sleep(SAMPLE).await;
    let (all, idle) = ticks()?;
    let all = all.saturating_sub(all_before);
    let busy = all.saturating_sub(idle.saturating_sub(idle_before));
    let memory = fs::read_to_string("/proc/meminfo")?;
    let total = field(&memory, "MemTotal:");
    let disk = rustix::fs::statvfs("/")?;
    Ok(json!({
        "cpuUsedPct": 100 * busy / all.max(1),
        "memTotal": total,
        "memUsed": total.saturating_sub(field(&memory, "MemAvailable:")),
        "memCache": field(&memory, "Cached:"),
        "diskTotal": disk.f_blocks * disk.f_frsize,
        "diskUsed": disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize,
    }))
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
