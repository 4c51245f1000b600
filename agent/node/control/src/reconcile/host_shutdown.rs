//! Saves this node's VMs when its host is about to go down. The daemon calls this at SIGPWR, and then exits.
//!
//! Nobody says how much time is left: Docker kills a container after 10 s by default. So the quickest step comes first,
//! and each later one saves more.
//!
//! | step | needs a majority | after the host's next boot, the VM |
//! |---|---|---|
//! | All guests write their caches | no | has its files |
//! | Protected VMs move away | yes | has never stopped, even if the host stays off |
//! | The node rests, as by `node drain --suspend` | yes | continues where it was |
//! | The remaining guests shut down | no | boots, and has what its programs have saved |
//!
//! A host whose end costs the cluster its majority also waits while the other nodes suspend their protected VMs, which
//! cannot run without one.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use domain::{DrainHow, DrainNode, Ha, Node as Member, OperationKind, OperationState, State};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use vms::{
    VmHandle,
    command::{ShutdownReason, VmCommand},
    guest::flush,
    status::VmPhase,
};

use super::{drain_boot, draining};
use crate::node::Node;

/// How long the suspensions wait for the guests to write their caches.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// A cluster that does not answer for this long has no majority. An election takes less.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other VMs wait for the moves of protected ones.
const MOVES_TIMEOUT: Duration = Duration::from_secs(30);
/// A move is refused during another operation, such as the scheduled snapshot of a protected VM.
const MOVE_ATTEMPTS: usize = 3;
/// How long the last majority stays for the suspensions of protected VMs on other nodes.
const PROTECTED_TIMEOUT: Duration = Duration::from_secs(120);
/// Within this time, the hosts that go down together with this one have begun to save their VMs.
const PEERS_BEGIN: Duration = Duration::from_secs(4);
/// Time limit for the suspensions, and again for the shutdowns.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// [`save_vms`] returns within this time.
pub const TIMEOUT: Duration = Duration::from_secs(1300);
const _: () = assert!(2 * STEP_TIMEOUT.as_secs() + 2 * MOVES_TIMEOUT.as_secs() < TIMEOUT.as_secs());

/// Returns the number of VMs that could not be suspended or moved.
pub async fn save_vms(node: &Arc<Node>) -> usize {
    let begun = Instant::now();
    let guests = guests(node);
    let flushes = guests.iter().map(|handle| flush(handle.guest()));
    let _best_effort = timeout(FLUSH_TIMEOUT, join_all(flushes)).await;

    // A departure has had its chance. If a rest replaced it, its protected VMs would not fail over.
    let state = node.cluster.state();
    let own = state.nodes.get(&node.cluster.here());
    if own.is_some_and(|own| own.deadline().is_none()) {
        let _else_suspended = timeout(MOVES_TIMEOUT, move_protected(node)).await;
        if begin_rest(node).await {
            let _else_shut_down = timeout(STEP_TIMEOUT, wait_for_rests(node, begun)).await;
        }
    }

    shut_down_guests(node).await
}

/// The VMs whose guests run or are paused. Forks that are only loaded ahead have none.
fn guests(node: &Node) -> Vec<VmHandle> {
    let all = node.vms.all().into_iter().map(|(_, handle)| handle);
    all.filter(|handle| handle.pid() != 0 && handle.seen().phase != VmPhase::Absent)
        .collect()
}

/// A resting node keeps its VMs, so a protected one would be unavailable until the host is back.
async fn move_protected(node: &Node) {
    let state = node.cluster.state();
    if draining::loses_majority(node, &state, Some(node.cluster.here())) {
        return;
    }
    let here = state.vms.active_of(node.cluster.here());
    let protected = here.filter(|vm| draining::is_protected_guest(vm));

    join_all(protected.map(|vm| async {
        let is_free = |state: &Arc<State>| (!state.has_operation(vm.id)).then_some(());
        for _ in 0..MOVE_ATTEMPTS {
            let deadline = Instant::now() + MAJORITY_TIMEOUT;
            node.cluster.wait_for(deadline, is_free).await;

            let command = draining::move_command(node, vm.id);
            let deadline = Instant::now() + MAJORITY_TIMEOUT;
            let proposed = node.cluster.propose(None, command, deadline).await;
            if !matches!(proposed, Ok(Err(_))) {
                if proposed.is_ok() {
                    let deadline = deadline + MOVES_TIMEOUT;
                    node.cluster.wait_for(deadline, is_free).await;
                }
                return;
            }
        }
    }))
    .await;
}

/// Returns false if the cluster does not answer.
async fn begin_rest(node: &Node) -> bool {
    let rest = DrainNode {
        node: node.cluster.here().to_string(),
        voters: Vec::new(),
        silent: Vec::new(),
        force: true,
        rest: true,
        deadline: None,
    };

    // Without a majority, the entry may still be committed after the reboot. The next agent must end that rest, too.
    drain_boot::note_shutdown(node, node.cluster.now() + units::millis(MAJORITY_TIMEOUT));
    let deadline = Instant::now() + MAJORITY_TIMEOUT;
    let proposed = node.cluster.propose(None, rest.into(), deadline).await;
    drain_boot::note_shutdown(node, node.cluster.now());

    if !matches!(proposed, Ok(Ok(_))) {
        tracing::warn!(?proposed, "cannot suspend this node's VMs");
    }
    matches!(proposed, Ok(Ok(_)))
}

/// Waits until this node has suspended what it can. Also waits for other nodes that do the same, because they may need
/// this one for their majority.
async fn wait_for_rests(node: &Node, begun: Instant) {
    let mut was_quiet = false;
    loop {
        // Once all is saved, a lost majority only means that the others were quicker to exit.
        let limit = if was_quiet {
            4 * POLL_INTERVAL
        } else {
            MAJORITY_TIMEOUT
        };
        if node
            .cluster
            .raft
            .read_barrier(Instant::now() + limit)
            .await
            .is_err()
        {
            return;
        }

        let state = node.cluster.state();
        let awaits_protected =
            begun.elapsed() < PROTECTED_TIMEOUT && draining::loses_majority(node, &state, None);
        let is_quiet = !state.nodes.values().any(|member| {
            let has_protected = || {
                state
                    .vms
                    .active_of(member.id)
                    .any(|vm| draining::is_protected_guest(vm))
            };
            !node.cluster.heartbeats.is_offline(member.id)
                && (is_saving(&state, member) || awaits_protected && has_protected())
        });
        // The second quiet look gives the other nodes time to learn of the last entry.
        let is_alone = state.nodes.len() == 1;
        if is_quiet && (is_alone || was_quiet && begun.elapsed() > PEERS_BEGIN) {
            return;
        }
        was_quiet = is_quiet;
        sleep(POLL_INTERVAL).await;
    }
}

/// True while a node suspends its VMs, or moves a protected one.
fn is_saving(state: &State, member: &Member) -> bool {
    let rest = member
        .drain
        .as_ref()
        .filter(|drain| drain.how != DrainHow::Move);
    state.vms.active_of(member.id).any(|vm| {
        let is_moving = || {
            state.operations.values().any(|operation| {
                (operation.kind, operation.vm) == (OperationKind::Move, Some(vm.id))
                    && operation.state == OperationState::Open
            })
        };
        rest.is_some_and(|rest| vm.may_run() && !rest.stays.contains_key(&vm.id))
            || vm.ha != Ha::Off && is_moving()
    })
}

/// Returns how many guests there were.
async fn shut_down_guests(node: &Node) -> usize {
    // The reconciler would pause these guests again, and boot them when they have ended.
    node.is_halting.store(true, Ordering::Relaxed);

    let count = guests(node).len();
    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline {
        // A guest that was stopped for a move or a suspension may continue elsewhere, so it must never run here unasked.
        let mut left = guests(node);
        left.retain(|handle| !handle.seen().stays_paused && !handle.seen().disk_full);
        if left.is_empty() {
            break;
        }
        for handle in left {
            handle.offer(VmCommand::Stop(ShutdownReason::Host));
        }
        sleep(POLL_INTERVAL).await;
    }
    count
}
