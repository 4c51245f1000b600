//! The reconciler: takes the latest state, observes this node, makes a plan, carries it out, and repeats. It is
//! level-triggered: each round compares states, not changes, so missed changes do no harm.

pub mod collect;
mod drain_boot;
pub mod draining;
pub mod eviction;
mod execute;
pub mod holdings;
pub mod host_shutdown;
mod news;
mod observe;
pub mod plan;
pub mod removal;
mod restart;
mod review;
pub mod schedules;
pub mod sleep;
pub mod survey;
mod suspended;
mod sweep;
mod trim;
pub mod yielding;

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use common::{cluster::clock, metrics};
use domain::{ReportPorts, ReportSteps, State};
use os::{backoff::Backoff, ticks::next_tick};
use tokio::time::sleep;
use vms::{
    guest::{Contact, identity},
    launcher::SnapshotDisk,
    status::VmPhase,
};

use crate::node::Node;

/// Minimum pause after a round that news have caused.
const PACE: Duration = Duration::from_millis(10);
/// Interval of rounds without news.
const TICK: Duration = Duration::from_secs(1);

/// The intervals of the regular search for unused files. The first searches find what a killed agent left, whose
/// operations keep their files until they are completed. Deletions start a search at once.
const SWEEPS: Backoff = Backoff::from_secs(2, 60);

/// Each image adds this pause after a search, so that searches take a fixed small share of a processor.
const SWEEP_PAUSE_PER_IMAGE: Duration = Duration::from_millis(1);

/// Removes unused files after notifications, and from time to time. Runs until the agent ends.
pub async fn sweep_periodically(node: Arc<Node>) {
    let mut regular_sweeps = 0;
    loop {
        tokio::select! {
            () = node.cancel.cancelled() => return,
            () = node.storage.left_over.notified() => {}
            () = sleep(SWEEPS.pause(regular_sweeps)) => regular_sweeps += 1,
        }
        if let Err(error) = sweep::sweep_in_turn(&node).await {
            tracing::debug!(error = %client::failure::chain(&error), "cannot remove unused files this time");
        }

        let swept = Instant::now();
        let images = node.cluster.state().images.len() as u32;
        let snapshots = node.cluster.state().snapshots.len() as u32;
        node.cancel
            .run_until_cancelled(sleep(
                SWEEP_PAUSE_PER_IMAGE * images + execute::SWEEP_PAUSE_PER_SNAPSHOT * snapshots,
            ))
            .await;
        while swept.elapsed() < execute::sweep_interval(&node) {
            if node.cancel.run_until_cancelled(sleep(TICK)).await.is_none() {
                return;
            }
        }
    }
}

/// Sends identities to running guests that have none yet: guests that were booted, and guests from an earlier agent.
/// Forks get theirs as soon as they run.
fn introduce(node: &Node, state: &State, observed: &plan::Observed) {
    for (id, status) in &observed.vms {
        let (VmPhase::Booting { boot } | VmPhase::Running { boot } | VmPhase::Paused { boot }) =
            status.phase
        else {
            continue;
        };
        let (Some(vm), Some(handle)) = (state.vms.get(id), node.vms.get(*id)) else {
            continue;
        };
        let guest = handle.guest();
        if !guest.is_known_as(&identity::incarnation(*id, boot)) {
            node.vms
                .introduce(state, &node.cluster.authority(), vm, boot);
        }
    }
}

/// Passes the rates in the state to the guests.
fn limit_rates(node: &Node, state: &State, observed: &plan::Observed) {
    for (id, handle) in node.vms.active() {
        let Some(vm) = state.vms.get(&id) else {
            continue;
        };

        // After a restart, this node's state may be older than what QEMU already enforces.
        let limits = handle.guest().limits();
        if observed.caught_up {
            limits.set(state.rates_of(vm));
        } else {
            limits.set_traffic(state.rates_of(vm));
        }
    }
}

/// Reports steps that failed while a guest applied its identity, unless the state has them. Later steps, such as hooks,
/// end after the fork was answered.
fn report_steps(node: &Arc<Node>, state: &State, observed: &plan::Observed) {
    for (id, status) in &observed.vms {
        let (VmPhase::Running { boot } | VmPhase::Paused { boot }) = status.phase else {
            continue;
        };
        let (Some(vm), Some(handle)) = (state.vms.get(id), node.vms.get(*id)) else {
            continue;
        };
        let Contact::Speaking(session) = handle.guest().contact() else {
            continue;
        };
        let is_about_this = boot == vm.boot && vm.reported_boot == boot && session.welcome.settled;
        let mut failed = session.failed_steps();
        // The guest does not know what the host has said about its disk.
        let of_host = vm
            .failed_steps
            .iter()
            .filter(|step| SnapshotDisk::is_warning(step));
        failed.extend(of_host.cloned());
        if is_about_this && failed != vm.failed_steps {
            // One report at a time: the resulting change of the state triggers the next round.
            let vm = *id;
            return execute::report(node, ReportSteps { vm, boot, failed }.into());
        }
    }
}

/// Reports the node's ports of published ports, so that a VM keeps its ports when it moves to another node.
fn report_ports(node: &Arc<Node>, state: &State) {
    // One report at a time: the resulting change of the state triggers the next round.
    if let Some((vm, ports)) = node.ports.unreported(state) {
        execute::report(node, ReportPorts { vm, ports }.into());
    }
}

/// Reconciles until the agent ends.
pub async fn run(node: Arc<Node>) {
    let mut had_news = true;
    let mut observer = observe::Observer::new(&node);
    let mut uses = holdings::Uses::default();
    let removed = node.cluster.peers.removed();
    loop {
        // The state of a removed node is outdated for good, and would resume the guests that `removal` pauses.
        if removed.borrow().is_some() {
            return node.cancel.cancelled().await;
        }

        let begun = Instant::now();
        let (state, observed) = observer.observe(&node);
        let now = plan::Now {
            cluster: node.cluster.now(),
            host: clock::of_host(),
        };
        let actions = plan::plan(&state, node.cluster.here(), now, &observed);
        metrics::planned(begun.elapsed());

        uses.note(&node, &state);
        review::report_if_due(&node, &state);
        if !node.is_halting.load(Ordering::Relaxed) {
            for action in actions {
                execute::execute(&node, &state, action);
            }
        }
        pass_on_settings(&node, &state, &observed).await;

        // Collect further changes for one round. Otherwise, under many writes, each change would cause its own round.
        if had_news {
            sleep(PACE).await;
        }
        had_news = tokio::select! {
            () = node.cancel.cancelled() => return,
            () = until_news(&node, state, &mut uses) => true,
            () = node.wake.notified() => true,
            () = next_tick(TICK) => false,
        };
    }
}

/// Returns when a change since `seen` concerns this node.
async fn until_news(node: &Node, mut seen: Arc<State>, uses: &mut holdings::Uses) {
    let mut published = node.cluster.raft.published();
    loop {
        let state = Arc::clone(&published.borrow_and_update().view);
        uses.note(node, &state);
        if news::concerns(node.cluster.here(), &seen, &state) {
            return;
        }
        seen = state;

        if published.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Passes egress rules, rates, identities, attachments and ports to their owners, and discards stale prepared operations.
/// ARCHITECTURE.md says why these are not actions of the plan.
async fn pass_on_settings(node: &Arc<Node>, state: &Arc<State>, observed: &plan::Observed) {
    node.egress.changed.notify_one();
    limit_rates(node, state, observed);
    introduce(node, state, observed);
    if observed.caught_up {
        node.attacher.reconcile(state);
    }
    report_steps(node, state, observed);
    if !node.cancel.is_cancelled() {
        node.ports.compare(state, &node.vms);
        report_ports(node, state);
    }
    node.operations.discard_stale(state).await;
}
