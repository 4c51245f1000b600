//! Many VMs on one host: watches the host's memory pressure, controls the merging of equal pages, and measures the VMs'
//! memory use.
//!
//! One task watches and acts ([`run`]). All others only read: admission refuses new work while memory is short, the
//! pool gives up its ready forks, and the status shows the figures.

mod driver;
mod merging;
mod pressure;
mod priority;
mod state;
mod usage;

use std::{collections::BTreeSet, io, path::Path, sync::Arc, time::Duration};

use client::failure::chain;
use os::{
    PAGE,
    ksm::{self, Ksm, Pace},
    ticks::next_tick,
};
use proto::v1;
use tokio::{
    task::{JoinError, spawn_blocking},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use self::{
    driver::{Driver, Outcome},
    merging::{HostSample, Rate, Rule, SLEEP_MS, Verdict},
    pressure::{LevelTracker, Trigger},
    priority::nice_here,
    usage::{Usage, memory_use},
};
use super::Host;

pub use self::state::{MergeMemory, Merging, NoMerging};

pub use self::state::Density;

pub use self::{
    pressure::{Bounds, Level, PSI, Pressure},
    usage::memory_of,
};

/// Interval at which the host's memory is checked, if the kernel reports no pressure earlier.
const TICK: Duration = Duration::from_secs(1);
/// Interval at which merging is evaluated.
const MERGING_TICK: Duration = Duration::from_secs(5);
/// Minimum time between two wake-ups by the kernel.
const QUIET: Duration = Duration::from_millis(100);

/// Why memory cannot be measured.
#[derive(Debug, thiserror::Error)]
pub enum MeasureError {
    /// The figures of the QEMU processes cannot be read.
    #[error("the VMs' memory use cannot be read")]
    Vms(#[source] io::Error),
    /// The figures of the host cannot be read.
    #[error("the host's free memory cannot be read")]
    Host(#[source] io::Error),
    /// The measuring task has panicked.
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl Host {
    /// Measures the host's memory, and the memory use of the QEMU processes `pids`.
    pub async fn memory(&self, pids: Vec<u32>) -> Result<v1::HostMemory, MeasureError> {
        let usage = spawn_blocking(move || Usage::of(&pids))
            .await?
            .map_err(MeasureError::Vms)?;
        let sample = self
            .memory_budget()
            .and_then(pressure::inspect)
            .map_err(MeasureError::Host)?;
        let merging = self.density.merging();
        let level = match self.density.pressure.borrow().level {
            Level::None => v1::MemoryPressure::None,
            Level::Some => v1::MemoryPressure::Some,
            Level::High => v1::MemoryPressure::High,
        };
        Ok(v1::HostMemory {
            total_bytes: sample.total,
            available_bytes: sample.available,
            pressure: level.into(),
            guests: Some(memory_use(&usage.memory, usage.saved_part)),
            processes: usage.processes,
            merging: Some(v1::MemoryMerging {
                setting: self.density.setting_name().to_owned(),
                running: merging.running,
                reason: merging.reason,
                scanner_seconds: merging.scanner_seconds.unwrap_or_default(),
                scanner_percent: merging.scanner_part * 100.0,
            }),
        })
    }
}

/// Watches the host's memory and controls merging until `cancel`. Then restores the host's original settings. `pids`
/// returns the process ids of all QEMU processes.
pub async fn run(host: Arc<Host>, pids: impl Fn() -> Vec<u32>, cancel: CancellationToken) {
    let trigger = match Trigger::open(Path::new(PSI)) {
        Ok(trigger) => Some(trigger),
        Err(error) => {
            tracing::info!(%error, "the kernel does not report memory pressure; checking the memory every second \
                                    instead");
            None
        }
    };

    let begun = Instant::now();
    let mut judge = LevelTracker::new(host.density.bounds);
    let mut merger = Merger::new(&host, begun);
    let mut merge_at = begun;
    let mut was_woken = false;
    loop {
        inspect(&host, &mut judge, begun);
        let processes = pids();
        let all = processes.iter().copied().collect::<BTreeSet<_>>();
        host.engine.priorities.settle(&all, nice_here(all.len()));
        if merge_at <= Instant::now() {
            merger = merger.step(&host, processes).await;
            // Half a tick early, so that the step is not missed by a moment.
            merge_at = Instant::now() + MERGING_TICK - TICK / 2;
        }

        was_woken = tokio::select! {
            () = cancel.cancelled() => break,
            () = wait_for_pressure(trigger.as_ref(), was_woken) => true,
            () = next_tick(TICK) => false,
        };
    }

    if let Some(driver) = &mut merger.driver
        && let Err(error) = driver.end()
    {
        tracing::warn!(%error, "could not restore the host's settings for merging memory; the next agent \
                                restores them");
    }
}

/// Waits until the kernel reports memory pressure. `was_woken` is true if it has just done so.
async fn wait_for_pressure(trigger: Option<&Trigger>, was_woken: bool) {
    let Some(trigger) = trigger else {
        return std::future::pending().await;
    };
    if was_woken {
        sleep(QUIET).await;
    }
    if let Err(error) = trigger.wait().await {
        tracing::warn!(%error, "waiting for memory pressure failed");
        sleep(TICK).await;
    }
}

fn inspect(host: &Host, judge: &mut LevelTracker, begun: Instant) {
    let sample = match host.memory_budget().and_then(pressure::inspect) {
        Ok(sample) => sample,
        Err(error) => {
            tracing::warn!(%error, "the host's free memory cannot be read");
            return;
        }
    };
    let now = judge.judge(sample, begun.elapsed());
    let before = host.density.pressure.send_replace(now);
    if before.level != now.level {
        tracing::warn!(
            level = ?now.level,
            available_mib = now.available >> 20,
            waiting = now.some,
            "memory pressure has changed"
        );
    }
}

/// Controls merging according to the node's setting.
#[derive(Debug)]
struct Merger {
    driver: Option<Driver>,
    rule: Rule,
    rate: Rate,
    cpu: usage::Idle,
    begun: Instant,
    last: Option<(Instant, f64)>,
}

impl Merger {
    fn new(host: &Host, begun: Instant) -> Self {
        let density = &host.density;
        let is_enabled = density.setting != MergeMemory::Off && density.can_merge.is_ok();
        let ksm = if is_enabled { Ksm::of_host() } else { None };
        let host_boot = host.engine.host_boot.clone();
        Self {
            driver: ksm.map(|ksm| Driver::new(ksm, ksm::LOCK_FILE.into(), host_boot)),
            rule: Rule::default(),
            rate: Rate::default(),
            cpu: usage::Idle::default(),
            begun,
            last: None,
        }
    }

    /// Measures and then adjusts merging. Runs on a blocking thread, because it reads files of each process.
    async fn step(mut self, host: &Host, pids: Vec<u32>) -> Self {
        let density = &host.density;
        let result = if self.driver.is_some() {
            let setting = density.setting;
            let pressure = *density.pressure.borrow();
            let stepped = spawn_blocking(move || {
                let result = self.merge(setting, pressure, &pids);
                (self, result)
            });
            match stepped.await {
                Ok((merger, result)) => {
                    self = merger;
                    result
                }
                Err(panic) => {
                    tracing::error!(%panic, "the control of memory merging has failed: the host's settings stay as \
                                             they are until the agent restarts");
                    return Self::ended(host);
                }
            }
        } else {
            Ok(Merging {
                reason: match (&density.can_merge, density.setting) {
                    (_, MergeMemory::Off) => "merging is turned off".to_owned(),
                    (Err(why), _) => chain(why),
                    (Ok(()), _) => "this kernel cannot merge memory".to_owned(),
                },
                ..Merging::default()
            })
        };

        let report = result.unwrap_or_else(|error| {
            tracing::warn!(error = %chain(&error), "cannot control the merging of memory");
            Merging {
                reason: error.to_string(),
                ..Merging::default()
            }
        });
        *density.merging.lock() = report;
        self
    }

    fn ended(host: &Host) -> Self {
        Self {
            driver: None,
            ..Self::new(host, Instant::now())
        }
    }

    fn merge(
        &mut self,
        setting: MergeMemory,
        pressure: Pressure,
        pids: &[u32],
    ) -> io::Result<Merging> {
        let scanner_seconds = ksm::scanner_seconds()?;
        let now = Instant::now();
        let usage = Usage::of(pids)?;
        let scanner_part = match (self.last, scanner_seconds) {
            (Some((then, before)), Some(seconds)) if now > then => {
                (seconds - before) / (now - then).as_secs_f64()
            }
            _ => 0.0,
        };
        self.last = scanner_seconds.map(|seconds| (now, seconds));

        let verdict = match setting {
            MergeMemory::Auto => {
                let profit = memory_use(&usage.memory, usage.saved_part).merge_profit_bytes;
                self.rule.judge(HostSample {
                    at: now - self.begun,
                    available: pressure.available,
                    total: pressure.total,
                    idle: self.cpu.count(pids, now)?,
                    profit,
                    scanner_seconds,
                })
            }
            MergeMemory::On | MergeMemory::Off => Verdict {
                run: setting == MergeMemory::On,
                reason: "the agent's setting".to_owned(),
            },
        };

        let Some(driver) = &mut self.driver else {
            return Ok(Merging::default());
        };
        let pace = if verdict.run {
            let pages = (usage.memory.private + usage.memory.merged) / PAGE as u64;
            Pace::Steady {
                pages: self.rate.next(pages, scanner_part),
                sleep_ms: SLEEP_MS,
            }
        } else {
            Pace::Stopped
        };
        let reason = match driver.drive(pace)? {
            Outcome::Done => verdict.reason,
            Outcome::AnotherAgent => "another agent on this host controls it".to_owned(),
            Outcome::SomebodyElse => {
                "it was set by hand or by another program on this host".to_owned()
            }
        };

        Ok(Merging {
            running: Ksm::of_host().map_or(Ok(false), |ksm| ksm.is_running())?,
            reason,
            scanner_seconds,
            scanner_part,
        })
    }
}
