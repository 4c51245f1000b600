//! Measures the memory use of this node's processes, and counts the idle ones.

use std::{collections::BTreeMap, io};

use os::ksm::{self, Ksm};
use proto::v1;
use qemu::footprint::{self, Footprint};
use tokio::time::Instant;

/// A process is idle if it uses less than this fraction of a processor.
const IDLE: f64 = 0.05;

/// The total of all processes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// Their memory use.
    pub memory: Footprint,
    /// The number of processes.
    pub processes: u32,
    /// The fraction of merged pages that is saved: 0.9 if ten equal pages became one.
    pub saved_part: f64,
}

impl Usage {
    /// Adds up the memory use of processes. Ignores processes that end meanwhile.
    pub fn of(pids: &[u32]) -> io::Result<Self> {
        let mut all = Self {
            saved_part: saved_part()?,
            ..Self::default()
        };
        for pid in pids {
            let one = match footprint::of(*pid) {
                Ok(one) => one,
                Err(error) if is_gone(&error) => continue,
                Err(error) => return Err(error),
            };
            all.processes += 1;
            all.memory.private += one.private;
            all.memory.shared += one.shared;
            all.memory.merged += one.merged;
            all.memory.merge_cost += one.merge_cost;
        }
        Ok(all)
    }
}

/// Returns the fraction of merged pages that is saved on this host.
pub fn saved_part() -> io::Result<f64> {
    let Some(ksm) = Ksm::of_host() else {
        return Ok(0.0);
    };
    let figures = ksm.figures()?;
    let all = figures.shared + figures.sharing;
    Ok(if all == 0 {
        0.0
    } else {
        figures.sharing as f64 / all as f64
    })
}

/// Returns the memory use of a process. `None` if the process has ended.
pub fn memory_of(pid: u32) -> Option<v1::MemoryUse> {
    let seen = footprint::of(pid).and_then(|memory| Ok((memory, saved_part()?)));
    match seen {
        Ok((memory, saved_part)) => Some(memory_use(&memory, saved_part)),
        Err(error) if is_gone(&error) => None,
        Err(error) => {
            tracing::warn!(pid, %error, "the memory use of a VM cannot be read");
            None
        }
    }
}

/// Converts a memory use to a message.
pub fn memory_use(memory: &Footprint, saved_part: f64) -> v1::MemoryUse {
    v1::MemoryUse {
        private_bytes: memory.private,
        shared_bytes: memory.shared,
        merged_bytes: memory.merged,
        merge_profit_bytes: (memory.merged as f64 * saved_part) as i64 - memory.merge_cost as i64,
    }
}

/// Detects idle processes by their processor time since the previous call.
#[derive(Debug, Default)]
pub struct Idle(BTreeMap<u32, (Instant, f64)>);

impl Idle {
    /// Counts the idle processes among `pids`. A process that is new in this call does not count as idle.
    pub fn count(&mut self, pids: &[u32], now: Instant) -> io::Result<u32> {
        let mut seen = BTreeMap::new();
        let mut idle = 0;
        for pid in pids {
            let stat = match std::fs::read_to_string(format!("/proc/{pid}/stat")) {
                Ok(stat) => stat,
                Err(error) if is_gone(&error) => continue,
                Err(error) => return Err(error),
            };
            let Some(seconds) = ksm::cpu_seconds(&stat) else {
                continue;
            };
            if let Some((then, before)) = self.0.get(pid) {
                let elapsed = now.saturating_duration_since(*then).as_secs_f64();
                idle += u32::from(elapsed > 0.0 && seconds - before < elapsed * IDLE);
            }
            seen.insert(*pid, (now, seconds));
        }
        self.0 = seen;
        Ok(idle)
    }
}

fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
        || error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn processes_are_added_up_and_those_that_are_gone_left_out() {
        let own = std::process::id();
        let usage = Usage::of(&[own, u32::MAX >> 1]).unwrap();
        assert_eq!(usage.processes, 1);
        assert!(usage.memory.private > 0);
    }

    #[test]
    fn what_is_saved_is_less_what_it_costs() {
        let memory = Footprint {
            private: 1,
            shared: 2,
            merged: 1000,
            merge_cost: 64,
        };
        assert_eq!(memory_use(&memory, 0.9).merge_profit_bytes, 836);
        assert_eq!(memory_use(&memory, 0.0).merge_profit_bytes, -64);
    }

    #[test]
    fn a_process_that_hardly_runs_is_idle() {
        let mut sleeper = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let pids = [sleeper.id()];
        let now = Instant::now();
        let mut idle = Idle::default();
        assert_eq!(idle.count(&pids, now).unwrap(), 0);
        assert_eq!(idle.count(&pids, now + Duration::from_secs(1)).unwrap(), 1);
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        assert_eq!(idle.count(&pids, now + Duration::from_secs(2)).unwrap(), 0);
    }
}
