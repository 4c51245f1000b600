//! Empties this node when the state says that it is drained, and resumes its VMs afterwards.
//!
//! | request | in the state | VMs | ends |
//! |---|---|---|---|
//! | `node drain` | `DrainHow::Move` | Move. One that cannot stays and runs, with a reason | By `node uncordon` |
//! | `node drain --suspend` | `DrainHow::Rest` | Are suspended, and stay | Also by the host's reboot |
//! | The [host's shutdown](super::host_shutdown) | The same | The same | By the next agent |
//! | `node leave` | `DrainHow::Move`, with a deadline | Move or are suspended: see [`Departure`] | By the node's removal |
//!
//! A departure has three actors, which share only the replicated state. This module saves the VMs. [`crate::copies`] passes
//! on the snapshots and images, including those of the suspensions. The node that the user has called waits until nothing
//! depends on this one, and then removes it (`api::services::node::leave`). None of them deletes anything: at the deadline, the call fails and
//! the node stays a member, with an ordinary drain. Only a guest that is still booting, and so cannot be captured, is stopped
//! in the last quarter of the time. A host that is then switched off has lost no more than by a power failure.
//!
//! There is no plan to remember. The next steps follow from the state and the VMs ([`next`] is pure), and earlier attempts
//! are counted among the state's failed operations. So a restarted agent continues where the last one stopped, and each step
//! is only a proposal, which `apply` checks again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use domain::{
    Actor, Candidate, CaptureMode, Drain, DrainHow, Ha, Holding, Millis, MoveVm, Node as Member,
    NodeId, Operation, OperationId, OperationKind, OperationState, Phase, Power, PowerAction,
    Rejection, ResetVm, SetPower, State, StayOnNode, SuspendVm, Vm, VmId, VmSource, WakeNode,
};
use os::{backoff::Backoff, sizing::Sizing};
use qemu::{footprint, sparse::allocated_bytes};
use tokio::time::{Instant, sleep};
use ulid::Ulid;
use vms::status::VmPhase;

use super::drain_boot;
use crate::node::Node;

/// Number of VMs with which a drain begins.
const FIRST_AT_ONCE: usize = 2;
/// A step that takes longer shows that the network or the disk has no room for more at once. In milliseconds.
const SLOW_STEP: Millis = 15_000;
/// Number of attempts for each VM. A node that leaves makes further ones, after these pauses.
const TRIES: usize = 2;
const BACKOFF: Backoff = Backoff::from_millis(1_000, 16_000);
/// How long to retry a VM that is busy with another operation.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to retry a VM for which no node has room.
const PLACE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between two checks while no new state arrives.
const PAUSE: Duration = Duration::from_millis(500);
/// Time limit for a proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a move or another operation that draining starts, including the wait for the target node. In
/// milliseconds.
const MOVE_TIMEOUT: Millis = 120_000;
/// What a node that leaves expects to write and send, in bytes a millisecond: the rate of a cloud's smallest disks and links.
const SAVING_RATE: u64 = 100_000;

/// A VM whose move was refused, and since when.
#[derive(Debug, Clone)]
struct Refused {
    since: Instant,
    last: Instant,
    reason: Rejection,
}

/// One step of a drain. `Stay` records in the state why a VM cannot leave.
#[derive(Debug, Clone, PartialEq, Eq)]
enum DrainStep {
    Move(VmId),
    Suspend(VmId),
    Stop(VmId),
    Resume(VmId, Power),
    Stay(VmId, String),
}

/// Drains this node whenever the replicated state asks for it. Runs until the agent ends.
pub async fn run(node: Arc<Node>) {
    let mut published = node.cluster.raft.published();
    let mut refused = BTreeMap::new();
    let mut last_since = None;
    let last_shutdown = drain_boot::last_shutdown(&node);
    let booted_at = node
        .settings
        .joins_by_itself
        .then(|| drain_boot::booted_at(&node));
    let booted_at = booted_at.transpose().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot note the host's boot; an interrupted departure will not end by itself");
        None
    });

    loop {
        let state = Arc::clone(&published.borrow_and_update().view);
        let drain = member(&state, node.cluster.here()).and_then(|own| own.drain.as_ref());
        let since = drain.map(|drain| drain.since);
        let rests = drain.is_some_and(|drain| drain.how != DrainHow::Move);
        let was_restarted = drain_boot::was_restarted(&node, rests).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot tell whether the host was restarted");
            false
        });
        let is_rest_over = was_restarted || rests && since <= last_shutdown;
        if is_rest_over {
            wake(&node, None).await;
        }
        // Nobody looks after a host of a scaling group, which would otherwise stay idle after a power cut.
        if let Some((drain, booted_at)) = drain.zip(booted_at)
            && has_outlived(drain, booted_at, node.cluster.now())
        {
            wake(&node, Some(drain.since)).await;
        }

        let is_busy = since.is_some()
            || to_resume(&state, node.cluster.here()).next().is_some()
            || state.nodes.values().any(|other| other.rests());
        if last_since != since {
            refused.clear();
            last_since = since;
        }
        if is_busy && !is_rest_over {
            for step in plan(&node, &state, &refused) {
                carry_out(&node, &state, step, &mut refused).await;
            }
        }

        // Refused moves are retried after a while, even without new state.
        tokio::select! {
            () = node.cancel.cancelled() => return,
            changed = published.changed() => if changed.is_err() { return },
            () = sleep(PAUSE), if is_busy => {}
        }
        sleep(PAUSE / 10).await;
    }
}

fn plan(node: &Node, state: &State, refused: &BTreeMap<VmId, Refused>) -> Vec<DrainStep> {
    let here = node.cluster.here();
    let now = node.cluster.now();
    let most = Sizing::here().drain_steps;
    let stays_paused = |vm: &Vm| stays_paused(node, vm);

    // A host that outlives its deadline is in no hurry any more, and continues with an ordinary drain.
    if let Some(drain) = member(state, here).and_then(|own| own.drain.as_ref())
        && let Some(deadline) = drain.deadline.filter(|deadline| now < *deadline)
    {
        let departure = Departure {
            state,
            node: here,
            drain,
            deadline,
            saving_time: saving_time(state, here, |vm| unsaved_bytes(node, vm)),
            time: now,
            refused,
            now: Instant::now(),
        };
        return departure.next(most, stays_paused);
    }

    // Without a majority, the watchdog would freeze the protected VMs, and a shutdown of this host could not save them.
    if member(state, here).is_some_and(|own| own.drain.is_none())
        && loses_majority(node, state, None)
    {
        let unsaved = state.vms.active_of(here).filter(|vm| {
            is_protected_guest(vm) && !state.has_operation(vm.id) && !stays_paused(vm)
        });
        return unsaved
            .take(most)
            .map(|vm| DrainStep::Suspend(vm.id))
            .collect();
    }

    let at_once = at_once(state, here, now, most);
    next(state, here, at_once, stays_paused, refused, Instant::now())
}

/// True if the resting nodes and `also` take the majority of the voters with them when their hosts go down.
pub(super) fn loses_majority(node: &Node, state: &State, also: Option<NodeId>) -> bool {
    let voters = node.cluster.raft.status().voters;
    let online = voters
        .iter()
        .filter(|voter| !node.cluster.heartbeats.is_offline(**voter));
    let (going, staying): (Vec<NodeId>, Vec<NodeId>) = online.partition(|voter| {
        Some(**voter) == also || member(state, **voter).is_some_and(|one| one.rests())
    });
    !going.is_empty() && 2 * staying.len() <= voters.len()
}

/// True for a VM with high availability whose guest runs or is paused.
pub(super) fn is_protected_guest(vm: &Vm) -> bool {
    vm.ha != Ha::Off && vm.counts_as_running() && matches!(vm.phase, Phase::Running | Phase::Paused)
}

fn member(state: &State, node: NodeId) -> Option<&Arc<Member>> {
    state.nodes.get(&node)
}

/// True if a failed move has left the guest stopped, and the reconciler is about to resume it. Another move would take
/// the VM from the reconciler, and fail too.
fn stays_paused(node: &Node, vm: &Vm) -> bool {
    let seen = node.vms.get(vm.id).map(|handle| handle.seen());
    vm.power == Power::Running
        && seen.is_some_and(|seen| {
            seen.stays_paused && !seen.disk_full && matches!(seen.phase, VmPhase::Paused { .. })
        })
}

/// True for a departure that began before the host's boot, whose time is over, and from which the node may return.
fn has_outlived(drain: &Drain, booted_at: Millis, now: Millis) -> bool {
    drain.schedulable_on_return.is_some()
        && drain.since < booted_at
        && drain.deadline.is_some_and(|end| end < now)
}

/// Ends the drain that a reboot of the host has made pointless: a rest, or the `departure` of this time.
async fn wake(node: &Node, departure: Option<Millis>) {
    let command = WakeNode {
        node: node.cluster.here(),
        departure,
    };
    let deadline = Instant::now() + PROPOSAL_TIMEOUT;
    match node.cluster.propose(None, command.into(), deadline).await {
        Ok(_) => tracing::info!("the host was restarted; ending the drain of this node"),
        Err(error) => tracing::debug!(%error, "cannot end the drain of this node yet"),
    }
}

/// The VMs that a drain has suspended for the time being, with the power state to return to. None while `node` is drained.
fn to_resume(state: &State, node: NodeId) -> impl Iterator<Item = (&Arc<Vm>, Power)> {
    let rests = member(state, node).is_none_or(|own| own.drain.is_some());
    let here = state.vms.active_of(node).filter(move |_| !rests);
    here.filter_map(|vm| {
        let power = vm.rests_from?;
        (vm.power == Power::Suspended).then_some((vm, power))
    })
}

/// Operations of one kind on a node. Returns the VMs with an open operation, and for each VM its failed operations for
/// which `counts` is true.
fn open_and_failed(
    state: &State,
    node: NodeId,
    kind: OperationKind,
    counts: impl Fn(&Operation) -> bool,
) -> (Vec<VmId>, BTreeMap<VmId, Vec<&Arc<Operation>>>) {
    let mut failures: BTreeMap<VmId, Vec<&Arc<Operation>>> = BTreeMap::new();
    let mut under_way = Vec::new();
    let all = state.operations.values();
    for one in all.filter(|one| one.kind == kind && one.node == node) {
        let Some(vm) = one.vm else { continue };
        match &one.state {
            OperationState::Open if !one.has_arrived() => under_way.push(vm),
            OperationState::Failed { .. } if counts(one) => {
                failures.entry(vm).or_default().push(one);
            }
            OperationState::Open | OperationState::Failed { .. } | OperationState::Complete => {}
        }
    }
    (under_way, failures)
}

/// Returns how many VMs may be moved, suspended or resumed at once. Each such operation that was quick in the last
/// minute allows one more, up to `most`. While any of them is slow or has failed, the drain keeps its first pace.
fn at_once(state: &State, node: NodeId, now: Millis, most: usize) -> usize {
    let kinds = [
        OperationKind::Move,
        OperationKind::Suspend,
        OperationKind::Reset,
    ];
    let recent = state.operations.values().filter(|operation| {
        let is_recent = operation
            .ended_at
            .is_none_or(|end| now.saturating_sub(end) < 4 * SLOW_STEP);
        // A VM that has moved belongs to its new node, and so does its operation.
        let counts = operation.node == node || operation.kind == OperationKind::Move;
        is_recent && counts && kinds.contains(&operation.kind)
    });

    let mut allowed = FIRST_AT_ONCE;
    for operation in recent {
        let took = operation
            .ended_at
            .unwrap_or(now)
            .saturating_sub(operation.created_at);
        match operation.state {
            OperationState::Open if took <= SLOW_STEP => {}
            OperationState::Complete if took <= SLOW_STEP => allowed += 1,
            _ => return FIRST_AT_ONCE,
        }
    }
    allowed.min(most)
}

/// Returns the next steps of the drain. A VM for which `stays_paused` is true waits.
fn next(
    state: &State,
    node: NodeId,
    at_once: usize,
    stays_paused: impl Fn(&Vm) -> bool,
    refused: &BTreeMap<VmId, Refused>,
    now: Instant,
) -> Vec<DrainStep> {
    let Some(drain) = member(state, node).and_then(|own| own.drain.as_ref()) else {
        return resumes(state, node, at_once);
    };
    let kind = match drain.how {
        DrainHow::Move => OperationKind::Move,
        DrainHow::Rest { .. } => OperationKind::Suspend,
    };
    let (under_way, failures) = open_and_failed(state, node, kind, |operation| {
        operation.created_at >= drain.since
    });

    let mut room = at_once.saturating_sub(under_way.len());
    let mut steps = Vec::new();
    let here = state.vms.of(node);
    let here = here.filter(|vm| drain.how == DrainHow::Move || vm.may_run());
    for one in here.filter(|vm| !drain.stays.contains_key(&vm.id) && !under_way.contains(&vm.id)) {
        let vm = one.id;
        if let (Some(group), DrainHow::Move) = (&one.group, drain.how) {
            // Waiting does not help: members of a group never leave their node.
            let reason = format!("VM {:?} {}", one.name, group.why_it_stays());
            steps.push(DrainStep::Stay(vm, reason));
            continue;
        }

        let failed = failures.get(&vm).map_or(&[][..], Vec::as_slice);
        if failed.len() >= TRIES
            && let Some(last) = failed.last()
        {
            steps.push(DrainStep::Stay(vm, reason_of(last)));
        } else if let Some(reason) = refused.get(&vm).and_then(|one| gives_up(one, now)) {
            steps.push(DrainStep::Stay(vm, reason));
        } else if room > 0 && !stays_paused(one) {
            room -= 1;
            steps.push(match drain.how {
                DrainHow::Move => DrainStep::Move(vm),
                DrainHow::Rest { .. } => DrainStep::Suspend(vm),
            });
        }
    }
    steps
}

/// About how many bytes only this node has of a VM: its own memory, and the writable layer of its disk.
fn unsaved_bytes(node: &Node, vm: &Vm) -> u64 {
    let footprint = node
        .vms
        .get(vm.id)
        .and_then(|handle| footprint::of(handle.pid()).ok());
    let memory = footprint.map_or(vm.spec.memory_bytes, |footprint| footprint.private);

    let layer = node.vms.writable_layer(vm.id);
    u64::from(vm.may_run()) * memory + layer.as_ref().map_or(0, allocated_bytes)
}

/// True if a power failure would only set a VM back, and not lose it.
fn has_fallback(state: &State, vm: &Vm) -> bool {
    vm.ha != Ha::Off && state.restore_point(vm).is_some()
}

/// Estimates how long `node` needs to save what would be lost with it. Checkpoints do not count.
fn saving_time(state: &State, node: NodeId, unsaved_bytes: impl Fn(&Vm) -> u64) -> Millis {
    let vms = state
        .vms
        .of(node)
        .filter(|vm| vm.power != Power::Suspended && !has_fallback(state, vm));
    let volumes = state.volumes_on(node).map(|volume| volume.used_bytes);

    let stays = |other| {
        state
            .nodes
            .get(&other)
            .is_some_and(|other| !other.is_leaving())
    };
    let stranded = state
        .holdings_of(node)
        .filter(|object| state.is_stranded(*object, stays));
    let files = stranded.filter_map(|object| match object {
        Holding::Image(id) => Some(state.images[&id].blobs().map(|blob| blob.size_bytes).sum()),
        Holding::Snapshot(id) => {
            let snapshot = Some(&state.snapshots[&id]).filter(|one| !state.is_unlisted(one))?;
            Some(snapshot.content.as_ref()?.added_bytes())
        }
    });
    vms.map(|vm| unsaved_bytes(vm))
        .chain(volumes)
        .chain(files)
        .sum::<u64>()
        / SAVING_RATE
}

/// The drain of a node that leaves the cluster by a deadline. A VM that cannot move is suspended. It then stays, because
/// its snapshot is copied, and the removal of the node gives it to another. A VM without a process always moves.
///
/// A move keeps its VM running, but it can fail late: it needs a target with room, and a guest that does not outrun it. So
/// moves begin only while there is time to let them fail, and to save everything afterwards:
///
/// ```text
/// notice                                 half time               deadline
/// |--- moves ---|-- suspensions of VMs --|-- suspensions of all --|
///               |   without a fallback
///               |<----------- twice the saving time ------------->|
/// ```
///
/// The saving time shrinks as data gets its copies, so the remaining VMs may move after all.
struct Departure<'a> {
    state: &'a State,
    node: NodeId,
    drain: &'a Drain,
    deadline: Millis,
    /// See [`saving_time`].
    saving_time: Millis,
    /// The cluster's time.
    time: Millis,
    refused: &'a BTreeMap<VmId, Refused>,
    now: Instant,
}

impl Departure<'_> {
    /// Keeps up to `at_once` moves and as many suspensions under way.
    fn next(&self, at_once: usize, stays_paused: impl Fn(&Vm) -> bool) -> Vec<DrainStep> {
        let [(moving, failed_moves), (suspending, failed_suspensions)] =
            [OperationKind::Move, OperationKind::Suspend].map(|kind| {
                open_and_failed(self.state, self.node, kind, |operation| {
                    operation.created_at >= self.drain.since
                })
            });

        let mut moves = Vec::new();
        let mut suspensions = Vec::new();
        let mut stops = Vec::new();
        for vm in self.state.vms.of(self.node) {
            if vm.power == Power::Suspended
                || moving.contains(&vm.id)
                || self.state.is_switching(vm.id)
                || stays_paused(vm)
            {
                continue;
            }

            let [failed_moves, failed_suspensions] = [&failed_moves, &failed_suspensions]
                .map(|failures| failures.get(&vm.id).map_or(&[][..], Vec::as_slice));
            if self.must_stop(vm) {
                stops.push(DrainStep::Stop(vm.id));
            } else if self.must_suspend(vm, failed_moves.len()) {
                // Unlike a move, a suspension need not wait for captures, of which there may always be one.
                suspensions.extend(self.is_due(failed_suspensions).then_some(vm.id));
            } else if vm.may_run() && self.is_short_of_time() {
                // It has a fallback, and leaves the disk and the network to the VMs that have none.
            } else if self.is_due(failed_moves) && !self.state.has_operation(vm.id) {
                moves.push(vm.id);
            }
        }

        debug_assert!(
            suspensions
                .iter()
                .all(|vm| self.state.vms[vm].may_run() && !moving.contains(vm)),
            "only a guest that is here can be suspended"
        );
        let moves = self.first(moves, at_once.saturating_sub(moving.len()));
        let suspensions = self.first(suspensions, at_once.saturating_sub(suspending.len()));
        moves
            .map(DrainStep::Move)
            .chain(suspensions.map(DrainStep::Suspend))
            .chain(stops)
            .collect()
    }

    fn half_time(&self) -> Millis {
        self.drain.since.midpoint(self.deadline)
    }

    fn is_short_of_time(&self) -> bool {
        self.time + 2 * self.saving_time >= self.deadline
    }

    fn must_suspend(&self, vm: &Vm, failed_moves: usize) -> bool {
        let has_no_place = self
            .refused
            .get(&vm.id)
            .is_some_and(|refused| gives_up(refused, self.now).is_some());
        let cannot_move = vm.group.is_some() || has_no_place || failed_moves >= TRIES;
        let is_urgent = self.is_short_of_time() && !has_fallback(self.state, vm);
        vm.may_run() && (cannot_move || is_urgent || self.time >= self.half_time())
    }

    /// A guest that never finishes booting cannot be captured. The last quarter of the time is for saving its disk. A
    /// protected VM is left to its failover, which a stop would prevent.
    fn must_stop(&self, vm: &Vm) -> bool {
        matches!(vm.phase, Phase::Pending | Phase::Restarting)
            && vm.counts_as_running()
            && vm.ha == Ha::Off
            && self.time >= self.half_time().midpoint(self.deadline)
    }

    /// True if it is time for the next attempt after these failures.
    fn is_due(&self, failures: &[&Arc<Operation>]) -> bool {
        let last = failures.iter().filter_map(|failed| failed.ended_at).max();
        match failures.len().checked_sub(TRIES).zip(last) {
            Some((retries, last)) => {
                self.time >= last + units::millis(BACKOFF.pause(retries as u32))
            }
            None => true,
        }
    }

    /// Takes `count` VMs: first those without a fallback, and among them the smallest, which saves the most in a given time.
    /// Refused ones take turns after all others, so that they block nobody.
    fn first(&self, mut vms: Vec<VmId>, count: usize) -> impl Iterator<Item = VmId> {
        vms.sort_by_cached_key(|id| {
            let vm = &self.state.vms[id];
            let refused_at = self.refused.get(id).map(|refused| refused.last);
            (
                refused_at,
                has_fallback(self.state, vm),
                vm.spec.memory_bytes,
            )
        });
        vms.into_iter().take(count)
    }
}

/// Returns the next VMs to resume. A VM whose resume failed twice stays suspended, until its owner resumes or starts
/// it.
fn resumes(state: &State, node: NodeId, at_once: usize) -> Vec<DrainStep> {
    let (under_way, failures) = open_and_failed(state, node, OperationKind::Reset, |operation| {
        let since = operation.vm.and_then(|vm| suspended_at(state, vm));
        since.is_some_and(|since| operation.created_at >= since)
    });

    to_resume(state, node)
        .filter(|(vm, _)| !under_way.contains(&vm.id))
        .filter(|(vm, _)| failures.get(&vm.id).map_or(0, Vec::len) < TRIES)
        .map(|(vm, power)| DrainStep::Resume(vm.id, power))
        .take(at_once.saturating_sub(under_way.len()))
        .collect()
}

/// The time of the snapshot from which a suspended VM resumes.
fn suspended_at(state: &State, vm: VmId) -> Option<Millis> {
    match state.vms.get(&vm)?.source {
        VmSource::Snapshot(snapshot) => Some(state.snapshots.get(&snapshot)?.created_at),
        VmSource::Image => None,
    }
}

fn reason_of(failed: &Operation) -> String {
    match &failed.state {
        OperationState::Failed { reason, .. } => reason.clone(),
        OperationState::Open | OperationState::Complete => String::new(),
    }
}

/// Returns the reason to give up on a refused VM, or `None` while the drain keeps trying.
fn gives_up(refused: &Refused, now: Instant) -> Option<String> {
    let timeout = match &refused.reason {
        Rejection::WrongState { .. } => BUSY_TIMEOUT,
        _ => PLACE_TIMEOUT,
    };
    (now.saturating_duration_since(refused.since) >= timeout).then(|| refused.reason.to_string())
}

async fn carry_out(
    node: &Arc<Node>,
    state: &State,
    step: DrainStep,
    refused: &mut BTreeMap<VmId, Refused>,
) {
    let (DrainStep::Move(vm)
    | DrainStep::Suspend(vm)
    | DrainStep::Stop(vm)
    | DrainStep::Resume(vm, _)
    | DrainStep::Stay(vm, _)) = step;
    if let DrainStep::Stay(_, reason) = &step {
        let name = state.vms.get(&vm).map(|vm| vm.name.clone());
        tracing::warn!(%vm, name, reason, "cannot move or suspend a VM of this node, which is being drained");
    }

    let command = command_for(node, step);
    let deadline = Instant::now() + PROPOSAL_TIMEOUT;
    match node
        .cluster
        .propose_for(&Actor::cluster(), None, command, deadline)
        .await
    {
        Ok(Ok(_)) => drop(refused.remove(&vm)),
        Ok(Err(reason)) => {
            let since = Instant::now();
            let known = refused.entry(vm).or_insert(Refused {
                since,
                last: since,
                reason: reason.clone(),
            });
            known.last = since;
            known.reason = reason;
        }
        Err(error) => {
            tracing::debug!(%error, "cannot propose a step of draining this node yet")
        }
    }
}

fn command_for(node: &Node, step: DrainStep) -> domain::Command {
    let operation = OperationId::from_ulid(Ulid::generate().0);
    let expires_at = node.cluster.now() + MOVE_TIMEOUT;
    match step {
        DrainStep::Move(vm) => move_command(node, vm),
        DrainStep::Suspend(vm) => SuspendVm {
            operation,
            vm: vm.to_string(),
            mode: CaptureMode::Auto,
            expires_at,
            boots_on_resume: false,
            is_rescue: true,
        }
        .into(),
        DrainStep::Stop(vm) => SetPower {
            vm: vm.to_string(),
            action: PowerAction::Stop,
        }
        .into(),
        DrainStep::Resume(vm, power) => ResetVm {
            operation,
            vm: vm.to_string(),
            to: None,
            paused: power == Power::Paused,
            expires_at,
            boots_disk: false,
            candidates: hosts_for_resume(node, vm),
            undo: None,
        }
        .into(),
        DrainStep::Stay(vm, reason) => {
            let node = node.cluster.here();
            StayOnNode { node, vm, reason }.into()
        }
    }
}

/// Moves a VM to the best other node.
pub(super) fn move_command(node: &Node, vm: VmId) -> domain::Command {
    let command = MoveVm {
        operation: OperationId::from_ulid(Ulid::generate().0),
        vm: vm.to_string(),
        node: None,
        candidates: node.candidates(),
        expires_at: node.cluster.now() + MOVE_TIMEOUT,
    };
    command.into()
}

/// The removal of a node hands its protected VMs over without regard to room, so their resumes choose again. All other VMs
/// resume where they are, which an empty list says.
fn hosts_for_resume(node: &Node, vm: VmId) -> Vec<Candidate> {
    let state = node.cluster.state();
    let is_protected = state.vms.get(&vm).is_some_and(|vm| vm.ha != Ha::Off);
    if is_protected {
        node.candidates()
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests;
