//! Keeps the host's reserve of memory free when guests grow together: pages out their memory, and throttles those that
//! write faster than the disk. The daemon starts this task.

mod policy;

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use client::failure::chain;
use common::{cluster::Cluster, host::Host, metrics};
use domain::{State, VmId};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use os::{
    process::cpu_time,
    sizing::{FASTEST_GROWTH, Sizing},
};
use qemu::machine::capture::PageOut;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::policy::{GuestUse, PagingStatus, Watermarks};
use super::{
    VmHandle, Vms,
    command::VmCommand,
    status::{Throttle, VmPhase},
};

/// Bounds of the time between two checks.
const SHORTEST_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Time after which a step no longer counts for [`Sizing::page_outs`]. Its VM may be busy with a capture, or hang.
const SLOW_STEP: Duration = Duration::from_secs(5);
/// Pause before a guest is tried again that was busy or found the disk full.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A guest is busy if it has used more than [`IDLE_CPU`] in this time.
const CPU_WINDOW: Duration = Duration::from_secs(1);
const IDLE_CPU: Duration = Duration::from_millis(50);

/// The task that pages guests out.
pub struct Pager {
    host: Arc<Host>,
    vms: Arc<Vms>,
    /// By process id. Empty while memory is plentiful.
    guests: BTreeMap<u32, Watched>,
    steps: FuturesUnordered<BoxFuture<'static, (u32, PageOut)>>,
    is_disk_full: bool,
}

struct Watched {
    vm: VmId,
    handle: VmHandle,
    usage: GuestUse,
    /// The process's processor time, and when it was read.
    cpu: (Duration, Instant),
    step: PagerStep,
    /// True if the guest was throttled at the last check, or was told to be.
    was_throttled: bool,
}

#[derive(Clone, Copy)]
enum PagerStep {
    NotBefore(Instant),
    RunsSince(Instant),
}

impl Pager {
    pub fn new(host: Arc<Host>, vms: Arc<Vms>) -> Self {
        Self {
            host,
            vms,
            guests: BTreeMap::new(),
            steps: FuturesUnordered::new(),
            is_disk_full: false,
        }
    }

    /// Watches the host's memory until `cancel`.
    pub async fn run(mut self, cluster: Arc<Cluster>, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.watch()).await;
        if let Err(error) = self.release_throttled(&cluster.state()).await {
            tracing::warn!(%error, "cannot read the free memory; held guests wait for the next agent");
        }
    }

    /// Lets throttled guests continue if the host has memory for all that they can still write. Without an agent, nobody
    /// would throttle them again, and the kernel would kill a process.
    async fn release_throttled(self, state: &State) -> io::Result<()> {
        drop(self.steps);

        let growth = |guest: &Watched| {
            let size = state
                .vms
                .get(&guest.vm)
                .map_or(0, |vm| vm.spec.memory_bytes);
            size.saturating_sub(guest.usage.private)
        };
        let mut throttled: Vec<_> = self
            .guests
            .values()
            .filter(|guest| guest.was_throttled)
            .collect();
        throttled.sort_by_key(|guest| growth(guest));

        let mut available = self.host.memory_budget()?.available;
        for guest in throttled {
            if let Some(left) = available.checked_sub(growth(guest)) {
                available = left;
                let _deleted = guest.handle.tell(VmCommand::Throttle(Throttle::Off)).await;
            } else {
                tracing::warn!(
                    vm = %guest.vm,
                    may_write_mib = growth(guest) >> 20,
                    available_mib = available >> 20,
                    "a guest remains held until the next agent starts: the host has too little memory for it"
                );
            }
        }
        Ok(())
    }

    async fn watch(&mut self) {
        let growth = Sizing::here().processors as u64 * FASTEST_GROWTH;
        loop {
            let pause = match self.check() {
                Ok(headroom) => Duration::from_secs_f64(headroom as f64 / growth as f64),
                Err(error) => {
                    tracing::warn!(%error, "cannot read the free memory; no guest is paged out");
                    LONGEST_PAUSE
                }
            };

            tokio::select! {
                Some((pid, result)) = self.steps.next() => self.end_step(pid, result),
                () = sleep(pause.clamp(SHORTEST_PAUSE, LONGEST_PAUSE)) => {}
            }
        }
    }

    /// Acts on the available memory. Returns how many bytes the guests can take before any of them must be throttled.
    fn check(&mut self) -> io::Result<u64> {
        let budget = self.host.memory_budget()?;
        let marks = Watermarks::new(Sizing::here(), budget, self.host.reserves.memory);
        let headroom = budget.available.saturating_sub(marks.throttle);

        // Guests are watched a little early, to know which of them are idle.
        let is_plentiful = headroom > 3 * (marks.page_out - marks.throttle);
        if is_plentiful && self.steps.is_empty() && self.vms.count_throttled() == 0 {
            self.guests.clear();
            self.is_disk_full = false;
            return Ok(headroom);
        }

        self.measure(budget.available < marks.throttle);
        self.throttle(&marks, budget.available);
        if budget.available < marks.page_out {
            self.begin_steps();
        }
        Ok(headroom)
    }

    fn measure(&mut self, is_holding: bool) {
        let mut earlier = std::mem::take(&mut self.guests);
        for (vm, handle) in self.vms.active() {
            let pid = handle.pid();
            // The process may have just ended.
            let (true, Ok(memory), Ok(cpu)) = (
                handle.has_started(),
                qemu::footprint::of(pid),
                cpu_time(pid),
            ) else {
                continue;
            };

            let mut guest = earlier
                .remove(&pid)
                .unwrap_or_else(|| Watched::new(vm, handle, memory.private, cpu));
            guest.update(memory.private, cpu, is_holding);
            self.guests.insert(pid, guest);
        }
    }

    fn throttle(&mut self, marks: &Watermarks, available: u64) {
        let paging = if !self.guests.values().any(|guest| guest.usage.can_shrink()) {
            PagingStatus::Exhausted
        } else if self.is_disk_full {
            PagingStatus::DiskFull
        } else {
            PagingStatus::Paging
        };

        let count = self.guests.len();
        for guest in self.guests.values_mut() {
            let throttle = marks.throttle(available, paging, &guest.usage, count);
            guest.was_throttled =
                throttle != Throttle::Off || guest.usage.throttle != Throttle::Off;
            if throttle != guest.usage.throttle
                && matches!(guest.handle.seen().phase, VmPhase::Running { .. })
            {
                guest.handle.offer(VmCommand::Throttle(throttle));
            }
        }
    }

    fn begin_steps(&mut self) {
        let now = Instant::now();
        let running = self
            .guests
            .values()
            .filter(|guest| matches!(guest.step, PagerStep::RunsSince(since) if now < since + SLOW_STEP))
            .count();

        let mut candidates: Vec<_> = self
            .guests
            .iter_mut()
            .filter(|(_, guest)| {
                guest.usage.can_shrink()
                    && matches!(guest.step, PagerStep::NotBefore(time) if time <= now)
            })
            .collect();
        candidates.sort_by_key(|(_, guest)| guest.usage.rank());

        let room = Sizing::here().page_outs.saturating_sub(running);
        for (&pid, guest) in candidates.into_iter().take(room) {
            guest.step = PagerStep::RunsSince(now);
            let step = page_out(guest.vm, guest.handle.clone(), self.host.reserves.disk);
            self.steps.push(Box::pin(async move { (pid, step.await) }));
        }
    }

    fn end_step(&mut self, pid: u32, result: PageOut) {
        let Some(guest) = self.guests.get_mut(&pid) else {
            return;
        };
        guest.step = PagerStep::NotBefore(Instant::now() + RETRY_PAUSE);

        match result {
            PageOut::Moved(bytes) => {
                metrics::paged_out(bytes);
                if guest.usage.is_busy {
                    self.host.density.note_busy_guest_paged();
                }
                guest.step = PagerStep::NotBefore(Instant::now());
                self.is_disk_full = false;
            }
            PageOut::Nothing => {
                guest.usage.exhausted_at = guest.usage.private;
                guest.step = PagerStep::NotBefore(Instant::now());
            }
            PageOut::DiskFull => self.is_disk_full = true,
            PageOut::Busy => {}
        }
    }
}

impl Watched {
    fn new(vm: VmId, handle: VmHandle, private: u64, cpu: Duration) -> Self {
        let now = Instant::now();
        Self {
            vm,
            handle,
            usage: GuestUse {
                lowest: private,
                ..GuestUse::default()
            },
            cpu: (cpu, now),
            step: PagerStep::NotBefore(now),
            was_throttled: false,
        }
    }

    fn update(&mut self, private: u64, cpu: Duration, is_holding: bool) {
        let usage = &mut self.usage;
        usage.private = private;
        usage.lowest = if is_holding {
            usage.lowest.min(private)
        } else {
            private
        };
        usage.exhausted_at = usage.exhausted_at.min(private);
        usage.throttle = self.handle.seen().paging.throttle;

        let (earlier_cpu, read_at) = self.cpu;
        let is_busy = cpu.saturating_sub(earlier_cpu) > IDLE_CPU || usage.throttle != Throttle::Off;
        if is_busy || read_at.elapsed() >= CPU_WINDOW {
            usage.is_busy = is_busy;
            self.cpu = (cpu, Instant::now());
        }
    }
}

/// Pages out a part of one guest. A guest for which this fails counts as having nothing to page out.
async fn page_out(vm: VmId, handle: VmHandle, disk_reserve: u64) -> PageOut {
    match handle
        .ask(|done| VmCommand::PageOut { disk_reserve, done })
        .await
    {
        Ok(Ok(result)) => result,
        Ok(Err(error)) => {
            tracing::warn!(%vm, error = %chain(&error), "cannot page out a guest's memory");
            PageOut::Nothing
        }
        Err(_gone) => PageOut::Nothing,
    }
}
