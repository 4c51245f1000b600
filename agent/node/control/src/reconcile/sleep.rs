//! Suspends this node's VMs that have been idle for their `--sleep-after`, and sandboxes that pause when they time out.
//! A sandbox that pauses without its memory is stopped instead, unless its disk is to get copies.
//! The same checks renew the lifetimes that depend on a VM's use.
//! Idle times are kept in memory only: a restarted agent counts anew.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use domain::{
    Actor, CaptureMode, Command, Life, Millis, OperationId, Phase, Power, PowerAction,
    ServingChange, SetPower, SetServing, State, SuspendVm, Vm, VmId,
};
use os::{process::cpu_time, sizing::Sizing, ticks::next_tick};
use tokio::time::{Instant, timeout};
use ulid::Ulid;
use vms::guest::flush;

use crate::node::Node;

/// Interval between two checks.
const PAUSE: Duration = Duration::from_secs(1);
/// A VM is busy if its process uses more than this part of a processor between two checks.
const BUSY: f64 = 0.1;
/// Pause after a suspension that was refused or has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Time limit for a proposal.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a guest to write its cached data. Shorter than [`RETRY_PAUSE`], so that attempts do not overlap.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);
const _: () = assert!(FLUSH_TIMEOUT.as_millis() < RETRY_PAUSE.as_millis());
/// Time limit for a suspension, in milliseconds.
const SUSPEND_TIMEOUT: Millis = 120_000;

/// Longest time by which a renewed lifetime lags behind the VM's use, in milliseconds. Each renewal is a log entry.
const RENEWAL_INTERVAL: Millis = 30_000;

/// Writes to a VM's disk count as a use within this time of its end. Linux writes its cache about every 30 s.
const WRITE_WINDOW: Duration = Duration::from_secs(60);

/// What is known about a VM's process.
#[derive(Debug, Clone, Copy)]
struct Watched {
    checked: Instant,
    cpu: Duration,
    idle_since: Instant,
    not_before: Instant,
}

impl Watched {
    fn new(now: Instant, cpu: Duration) -> Self {
        Self {
            checked: now,
            cpu,
            idle_since: now,
            not_before: now,
        }
    }

    /// Returns how long the VM has been idle.
    fn check(&mut self, now: Instant, cpu: Duration, is_used: bool) -> Duration {
        if is_used || cpu.saturating_sub(self.cpu) > (now - self.checked).mul_f64(BUSY) {
            self.idle_since = now;
        }
        self.checked = now;
        self.cpu = cpu;
        now - self.idle_since
    }
}

/// Suspends VMs when they are due.
pub async fn run(node: Arc<Node>) {
    node.cluster.catch_up().await;
    let mut watched = BTreeMap::new();
    loop {
        next_tick(PAUSE).await;
        watched = check(&node, &watched).await;
    }
}

/// Checks all VMs once. They are known by their id and boot.
async fn check(
    node: &Arc<Node>,
    before: &BTreeMap<(VmId, u64), Watched>,
) -> BTreeMap<(VmId, u64), Watched> {
    let state = node.cluster.state();
    let used = node.activity.forget_ended();
    let mut after = BTreeMap::new();
    let mut begun = 0;

    for vm in state.vms.active_of(node.cluster.here()) {
        let runs = vm.power == Power::Running && vm.phase == Phase::Running;
        let can_sleep = pauses_at(vm).is_some() || vm.serving.sleep_after.is_some();
        if !runs || !(can_sleep || vm.serving.renewed_ttl.is_some()) {
            continue;
        }
        // The process may have just ended.
        let Ok(cpu) = cpu_time(node.vms.pid_of(vm.id)) else {
            continue;
        };

        let now = Instant::now();
        let key = (vm.id, vm.boot);
        let mut watched = before.get(&key).copied().unwrap_or(Watched::new(now, cpu));
        let is_used = used.binary_search(&vm.id).is_ok() || state.has_operation(vm.id);
        let idle = units::millis(watched.check(now, cpu, is_used));
        if idle == 0 || writes_near_end(node, vm) {
            renew_if_due(node, vm);
        }

        let may_begin = begun < Sizing::here().suspensions
            && now >= watched.not_before
            && !state.has_operation(vm.id);
        if may_begin && sleep_if_due(node, vm, idle).await {
            watched.not_before = now + RETRY_PAUSE;
            begun += 1;
        }
        after.insert(key, watched);
    }
    after
}

/// True if a VM is about to expire while a program still writes to its disk or uses a volume. Earlier writes do not count,
/// because an idle system writes a log line now and then.
fn writes_near_end(node: &Node, vm: &Vm) -> bool {
    let ends_soon = matches!(vm.life, Life::Until(end) if end < node.cluster.now() + units::millis(WRITE_WINDOW));
    if !ends_soon || vm.serving.renewed_ttl.is_none() {
        return false;
    }
    let layer = node.vms.writable_layer(vm.id);
    let age = layer.and_then(|layer| layer.modified().ok()?.elapsed().ok());
    let handle = node.vms.get(vm.id);
    let volume_use = handle.and_then(|handle| *handle.guest().last_volume_use.borrow());
    let mut ages = age.into_iter().chain(volume_use.map(|at| at.elapsed()));
    ages.any(|age| age < WRITE_WINDOW)
}

/// Moves the end of a VM that is in use. After a failure, the next check of a VM in use tries again.
fn renew_if_due(node: &Arc<Node>, vm: &Vm) {
    let (Some(ttl), Life::Until(end)) = (vm.serving.renewed_ttl, vm.life) else {
        return;
    };
    if end.saturating_sub(node.cluster.now()) > ttl - RENEWAL_INTERVAL.min(ttl / 4) {
        return;
    }

    let owner = Actor::user(&vm.ownership.owner);
    let command = SetServing {
        vm: vm.id.to_string(),
        change: ServingChange::Used,
    };
    let cluster = Arc::clone(&node.cluster);
    node.tasks.spawn(async move {
        let renewal = cluster.propose_for(&owner, None, command.into(), Instant::now() + TIMEOUT);
        if let Err(error) = renewal.await {
            tracing::debug!(%error, "cannot renew a VM's lifetime yet");
        }
    });
}

/// The time at which a sandbox times out, if it pauses then.
fn pauses_at(vm: &Vm) -> Option<Millis> {
    let sandbox = vm.serving.sandbox.as_ref()?;
    sandbox.pauses.then_some(sandbox.ends_at)
}

/// Begins to put a VM to sleep if it has been `idle` long enough or has timed out. Returns `false` if it is not due.
async fn sleep_if_due(node: &Arc<Node>, vm: &Arc<Vm>, idle: Millis) -> bool {
    let is_idle = vm.serving.sleep_after.is_some_and(|time| idle >= time);
    // While the turn is held, new calls wait. They then find the operation, and wake the VM after it.
    let turn = is_idle
        .then(|| node.activity.turn_if_unused(vm.id))
        .flatten();
    let has_timed_out = pauses_at(vm).is_some_and(|end| end <= node.cluster.clock.cautious_now())
        && !node.cluster.state().review.kept_vms.contains(&vm.id);
    if turn.is_none() && !has_timed_out {
        return false;
    }

    let sandbox = vm.serving.sandbox.as_ref();
    if has_timed_out && sandbox.is_some_and(|sandbox| sandbox.drops_memory) {
        // A slow guest must not delay the other VMs.
        let stopping = stop(Arc::clone(node), Arc::clone(vm));
        node.tasks
            .spawn(node.cancel.clone().run_until_cancelled_owned(stopping));
    } else {
        suspend(node, vm, false).await;
    }
    true
}

/// Stops a sandbox that has timed out. If its guest does not write its cached data, the sandbox is suspended: that data
/// exists only in its memory.
async fn stop(node: Arc<Node>, vm: Arc<Vm>) {
    let Some(handle) = node.vms.get(vm.id) else {
        return;
    };
    let flushed = timeout(FLUSH_TIMEOUT, flush(handle.guest())).await;

    // Meanwhile, a client may have extended the time-out, or paused or forked the sandbox.
    let state = node.cluster.state();
    if !is_still_due(&node, &state, &vm) || state.has_operation(vm.id) {
        return;
    }

    if let Err(error) = flushed.unwrap_or_else(|late| Err(io::Error::from(late))) {
        tracing::warn!(vm = vm.name, %error, "a sandbox did not write its cached data; pausing it with its memory");
        return suspend(&node, &vm, false).await;
    }

    if state.suspends_for_disk(&vm) {
        suspend(&node, &vm, true).await;
        if !keeps_running(&node, &vm).await {
            return;
        }
        tracing::warn!(
            vm = vm.name,
            "cannot suspend a sandbox; stopping it, so its disk gets no copy"
        );
    }
    let command = SetPower {
        vm: vm.id.to_string(),
        action: PowerAction::Stop,
    };
    propose(&node, &vm, command.into()).await;
}

/// Waits for the end of a sandbox's suspension. Returns true if the sandbox still runs past its time-out.
async fn keeps_running(node: &Node, vm: &Vm) -> bool {
    let deadline = Instant::now() + Duration::from_millis(SUSPEND_TIMEOUT);
    let settled = node.cluster.wait_for(deadline, |state| {
        (!state.has_operation(vm.id)).then(|| is_still_due(node, state, vm))
    });
    settled.await == Some(true)
}

/// True if a sandbox that had timed out is unchanged in a later state.
fn is_still_due(node: &Node, state: &State, vm: &Vm) -> bool {
    let is_unchanged = state
        .vms
        .get(&vm.id)
        .is_some_and(|now| (now.boot, now.power) == (vm.boot, vm.power));
    is_unchanged
        && state
            .sandbox(vm.id)
            .is_some_and(|one| one.ends_at <= node.cluster.now())
}

async fn suspend(node: &Node, vm: &Vm, boots_on_resume: bool) {
    let command = SuspendVm {
        boots_on_resume,
        is_rescue: false,
        operation: OperationId::from_ulid(Ulid::generate().0),
        vm: vm.id.to_string(),
        mode: CaptureMode::Auto,
        expires_at: node.cluster.now() + SUSPEND_TIMEOUT,
    };
    propose(node, vm, command.into()).await;
}

async fn propose(node: &Node, vm: &Vm, command: Command) {
    let owner = Actor::user(&vm.ownership.owner);
    match node
        .cluster
        .propose_for(&owner, None, command, Instant::now() + TIMEOUT)
        .await
    {
        Ok(Ok(_)) => tracing::debug!(vm = vm.name, "putting a VM to sleep"),
        Ok(Err(refusal)) => {
            tracing::warn!(vm = vm.name, %refusal, "a VM cannot sleep; trying again")
        }
        Err(error) => tracing::debug!(vm = vm.name, %error, "a VM cannot sleep yet"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_and_processor_use_start_the_idle_time_anew() {
        let start = Instant::now();
        let mut watched = Watched::new(start, Duration::ZERO);
        let checks = [
            (1, 20, false),
            (2, 40, false),
            (3, 500, false),
            (4, 510, false),
            (5, 510, true),
        ];
        let idle = checks.map(|(second, cpu, is_used)| {
            watched
                .check(start + PAUSE * second, Duration::from_millis(cpu), is_used)
                .as_secs()
        });
        assert_eq!(idle, [1, 2, 0, 1, 0]);
    }
}
