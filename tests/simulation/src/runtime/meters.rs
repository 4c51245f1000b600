//! Measures the work of the hosts. Unlike all else in a run, processor time differs between two runs of a seed.

use std::{collections::BTreeMap, time::Duration};

use domain::NodeId;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

#[derive(Debug, Default)]
pub struct Meters {
    /// The calls that all nodes have answered, by method.
    pub calls: BTreeMap<String, u64>,
    pub hosts: BTreeMap<NodeId, HostMeter>,
}

#[derive(Debug, Default, Clone, Copy)]
pub struct HostMeter {
    /// Writes to connections.
    pub sent_segments: u64,
    pub sent_bytes: u64,
    pub processor_time: Duration,
}

static METERS: Mutex<Meters> = Mutex::new(Meters {
    calls: BTreeMap::new(),
    hosts: BTreeMap::new(),
});

/// Returns what was measured since the last call.
pub fn take() -> Meters {
    std::mem::take(&mut METERS.lock())
}

/// `path` is that of a gRPC request.
pub fn note_call(path: &str) {
    let method = path.rsplit('.').next().unwrap_or(path);
    *METERS.lock().calls.entry(method.to_owned()).or_default() += 1;
}

pub fn note_segment(from: NodeId, bytes: usize) {
    let mut meters = METERS.lock();
    let host = meters.hosts.entry(from).or_default();
    host.sent_segments += 1;
    host.sent_bytes += bytes as u64;
}

/// Runs `work` on the account of `host`. Nothing else runs meanwhile.
pub fn time<T>(host: NodeId, work: impl FnOnce() -> T) -> T {
    let before = processor_time();
    let result = work();
    let spent = processor_time() - before;
    METERS.lock().hosts.entry(host).or_default().processor_time += spent;
    result
}

fn processor_time() -> Duration {
    let now = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}
