//! Restores VMs on other nodes when their node is lost.
//!
//! The state cannot ensure that such a VM no longer runs on the lost node. The nodes do: they run these VMs only under
//! a watchdog, which stops them when the node has had no contact with a leader for some time. The leader proposes
//! `RestoreVms` only after that time.

use std::sync::Arc;

use super::{
    completion, fields::invalid, fork, moving, operation, past, placement::PlacementRequest,
    preconditions, removal, reset, schedule, serving, trails,
};
use crate::{
    command::{Candidate, Constraints, Holding, Placing, ProtectVm, ScheduleChange},
    features::{EGRESS, ENDED_RESETS, KEPT_RESTORE_POINTS, RELEASE_0_8, RESCUES},
    ids::{NodeId, OperationId, SnapshotId, VmId},
    model::{
        Content, Ha, Labels, Millis, ObjectId, OperationKind, OperationState, Phase, Power,
        Restored, Snapshot, State, Vm, VmSource,
    },
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

pub(super) fn protect(state: &mut State, by: &Actor, now: Millis, command: &ProtectVm) -> Outcome {
    let ProtectVm {
        vm,
        snapshots,
        ha,
        candidates,
    } = command;

    let vm = Arc::clone(names::vm(state, by, vm)?);
    vm.check_ruled_by(by)?;
    if snapshots.is_none() && ha.is_none() {
        let problem = Problem::NothingToProtect;
        return Err(invalid("snapshots", problem));
    }
    if *ha == Some(true) {
        check_alone(&vm)?;
    }
    if let Some(ScheduleChange::Follow(schedule)) = snapshots {
        schedule::check(state, schedule, vm.node, candidates)?;
    }

    match snapshots {
        None => {}
        Some(ScheduleChange::Stop) => schedule::set(state, now, vm.id, None),
        Some(ScheduleChange::Follow(new)) => schedule::set(state, now, vm.id, Some(*new)),
    }
    if let Some(is_enabled) = ha {
        state.vms.change(&vm.id, |vm| {
            vm.ha = match (is_enabled, vm.ha) {
                (false, _) => Ha::Off,
                (true, Ha::Off) => Ha::Arming,
                (true, same) => same,
            };
        });
    }
    if !matches!(snapshots, Some(ScheduleChange::Stop)) {
        schedule::provide_for_restore(state, now, vm.id);
    }
    Ok(Response::Vm(vm.id))
}

/// Refuses a member of a group: on another node it would be separated from the other members.
pub(super) fn check_alone(vm: &Vm) -> Result<(), Rejection> {
    match &vm.group {
        None => Ok(()),
        Some(group) => Err(preconditions::wrong_state(vm, group.why_it_stays())),
    }
}

/// Never refused: VMs that have moved or are no longer protected are skipped.
pub(super) fn guarded(state: &mut State, node: NodeId, vms: &[VmId]) -> Outcome {
    for id in vms {
        let is_arming = state
            .vms
            .get(id)
            .is_some_and(|vm| vm.node == node && vm.ha == Ha::Arming);
        if is_arming {
            state.vms.change(id, |vm| vm.ha = Ha::Restore);
        }
    }
    Ok(Response::Done)
}

/// Never refused: VMs without a usable snapshot or without room on another node stay assigned to the lost node.
pub(super) fn restore(
    state: &mut State,
    now: Millis,
    node: NodeId,
    silent_for: Millis,
    candidates: &[Candidate],
) -> Outcome {
    let lost: Vec<VmId> = lost_with(state, node).map(|vm| vm.id).collect();
    for id in lost {
        let vm = state.vms.get(&id).map(Arc::clone);
        // Place the VMs one by one: each takes room that the next cannot use.
        if let Some(vm) = vm
            && let Some(point) = point_of(state, &vm, candidates)
        {
            let heard_at = now.saturating_sub(silent_for);
            restore_one(state, now, &vm, point, heard_at);
        }
    }
    Ok(Response::Done)
}

/// The snapshot that a VM is restored from, and the node that restores it.
#[derive(Clone, Copy)]
struct Point {
    snapshot: SnapshotId,
    node: NodeId,
}

/// Protected VMs of a node that have a process there, as far as the state knows, or had one until a departure.
fn lost_with(state: &State, node: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
    state.vms.of(node).filter(|vm| {
        vm.ha == Ha::Restore
            && !state.is_unconfirmed(vm.id)
            && vm.group.is_none()
            && matches!(intended_power(state, vm), Power::Running | Power::Paused)
            && !matches!(vm.phase, Phase::Stopped | Phase::Failed)
    })
}

/// The power state that a VM would have without a departure. This also covers a VM that a departure has handed to a node
/// which is lost before it resumes the VM. A node that rests for a reboot is expected to fall silent, and keeps its VMs.
fn intended_power(state: &State, vm: &Vm) -> Power {
    let is_rebooting = state.nodes.get(&vm.node).is_some_and(|node| node.rests());
    match (vm.power, vm.rests_from) {
        _ if awaits_own_host(state, vm) => vm.power,
        (Power::Suspended, Some(power)) if state.has_feature(RESCUES) && !is_rebooting => power,
        (power, _) => power,
    }
}

/// True if a VM was suspended because other hosts went down, and only its node has that state. When the cluster starts
/// again, a failover to an older snapshot must not overtake that node's return.
fn awaits_own_host(state: &State, vm: &Vm) -> bool {
    let is_drained = state
        .nodes
        .get(&vm.node)
        .is_some_and(|node| node.drain.is_some());
    state.has_feature(RELEASE_0_8)
        && !is_drained
        && state.suspension_of(vm).is_some_and(|saved| {
            saved.nodes.iter().eq([&vm.node]) && !state.is_whole_in_bucket(saved)
        })
}

/// The newest snapshot of a VM that a candidate holds and can restore. A cordoned node comes before an older snapshot.
fn point_of(state: &State, vm: &Arc<Vm>, candidates: &[Candidate]) -> Option<Point> {
    let uncordoned = state.has_feature(RESCUES).then(|| state.without_cordons());
    moments_of(state, vm)
        .into_iter()
        .find_map(|(snapshot, content)| {
            let node = place(state, vm, snapshot, content, candidates)
                .or_else(|| place(uncordoned.as_ref()?, vm, snapshot, content, candidates))?;
            let snapshot = snapshot.id;
            Some(Point { snapshot, node })
        })
}

/// Snapshots that the VM can continue from, best first.
pub(super) fn moments_of<'a>(state: &'a State, vm: &Vm) -> Vec<(&'a Arc<Snapshot>, &'a Content)> {
    let all = past::best_first(state, vm).into_iter();
    let fitting = all.filter(|one| reset::check_fits(state.version, vm, one).is_ok());
    let ready = fitting.filter_map(|one| Some((one, one.content.as_ref()?)));
    ready.collect()
}

/// Chooses a node that may run the VM, and holds the snapshot or gets it from the bucket. Nodes that still have files
/// of the VM from before are excluded.
fn place(
    state: &State,
    vm: &Arc<Vm>,
    snapshot: &Snapshot,
    content: &Content,
    candidates: &[Candidate],
) -> Option<NodeId> {
    let left = state.tombstones.get(&ObjectId::Left(vm.id));
    let holders: Vec<Candidate> = candidates
        .iter()
        .filter(|candidate| {
            let node = candidate.node;
            node != vm.node
                && (snapshot.nodes.contains(&node) || state.is_whole_in_bucket(snapshot))
                && left.is_none_or(|left| !left.nodes.contains(&node))
        })
        .copied()
        .collect();

    let demand = PlacementRequest {
        by: &Actor::cluster(),
        owner: &vm.ownership.owner,
        labels: &Labels::new(),
        constraints: &Constraints::default(),
        candidates: &holders,
        count: 1,
    };
    let placed = fork::place_of_moved(state, vm, Some(content), &Placing::Spread, &demand);
    placed.ok()?.first().copied()
}

fn restore_one(state: &mut State, now: Millis, vm: &Arc<Vm>, point: Point, heard_at: Millis) {
    let Some(snapshot) = state.snapshots.get(&point.snapshot).map(Arc::clone) else {
        return;
    };

    // A failed move or reset deletes its snapshot unless a VM depends on it, so add that dependency first.
    if state.has_feature(KEPT_RESTORE_POINTS) {
        let source = VmSource::Snapshot(snapshot.id);
        state.vms.change(&vm.id, |vm| vm.source = source);
    }
    end_work_on(state, now, vm);
    moving::leave(state, now, vm, vm.node);

    // The snapshot of another VM is the target of a reset, through which this VM has kept its own layers.
    let after_reset =
        completion::spec_after(vm, &snapshot, None).filter(|_| snapshot.vm.vm != vm.id);
    let mut spec = after_reset.unwrap_or_else(|| completion::with_settings_of(vm, &snapshot));
    if state.has_feature(EGRESS) {
        spec.set_egress_policy(vm.spec.egress_policy());
    }
    let restored = Vm {
        node: point.node,
        spec,
        source: VmSource::Snapshot(snapshot.id),
        lineage: snapshot.lineage,
        disk: None,
        generation: vm.generation + 1,
        boot: vm.boot + 1,
        power: intended_power(state, vm),
        rests_from: vm.rests_from.filter(|_| !state.has_feature(RESCUES)),
        phase: Phase::Pending,
        reason: String::new(),
        ending: None,
        restarts: 0,
        next_start: None,
        failed_steps: Vec::new(),
        last_reset: past::reset_of(state, vm.id, snapshot.id),
        // `end_work_on` has ended an open reset, but `vm` is from before that.
        is_going_back: vm.is_going_back && !state.has_feature(ENDED_RESETS),
        restored: Some(Restored {
            from: vm.node,
            snapshot: snapshot.id,
            captured_at: snapshot.created_at,
            heard_at,
            at: now,
        }),
        ..(**vm).clone()
    };
    state.vms.insert(vm.id, Arc::new(restored));
    let stream_bytes = snapshot.stream_bytes();
    state.vms.change(&vm.id, |vm| {
        vm.continues_from(stream_bytes);
        trails::go_back(vm, &snapshot);
    });

    if vm.power == Power::Suspended {
        serving::follow_power(state, now, vm.id);
    }
    if let VmSource::Snapshot(before) = vm.source {
        removal::collect(state, now, Some(before));
    }
}

/// Ends open operations on the VM at its lost node.
fn end_work_on(state: &mut State, now: Millis, vm: &Vm) {
    let all = state.operations.values();
    let on_it = all.filter(|operation| {
        operation.state == OperationState::Open
            && operation.vm == Some(vm.id)
            && (operation.kind != OperationKind::Fork || state.is_to_capture(operation, vm.node))
    });
    let ids: Vec<OperationId> = on_it.map(|operation| operation.id).collect();
    let reason = "its VM's node was lost: the VM goes on elsewhere, from an earlier moment";
    for id in ids {
        // `fail_operation` never refuses.
        let _ended = operation::fail_operation(state, now, id, reason, false);
    }
}

impl State {
    /// True if `RestoreVms` would restore at least one VM of the node.
    pub fn would_restore(&self, node: NodeId, candidates: &[Candidate]) -> bool {
        lost_with(self, node).any(|vm| point_of(self, vm, candidates).is_some())
    }

    /// Nodes with VMs for which `ha` is requested, including those whose node has not confirmed it yet.
    pub fn nodes_with_ha(&self) -> std::collections::BTreeSet<NodeId> {
        let all = self
            .vms
            .nodes()
            .flat_map(|node| self.vms.active_of(node))
            .filter(|vm| vm.ha != Ha::Off);
        all.map(|vm| vm.node).collect()
    }

    /// The target of a protected VM's last reset, while the VM continues from it and it awaits its second copy.
    pub fn uncopied_reset_target(&self, id: VmId) -> Option<Holding> {
        let vm = self.vms.get(&id).filter(|vm| vm.ha != Ha::Off)?;
        let target = vm.last_reset?.to;
        let object = Holding::Snapshot(target);
        let is_awaited = self.has_feature(RELEASE_0_8)
            && vm.source == VmSource::Snapshot(target)
            && self.has_single_copy(object);
        is_awaited.then_some(object)
    }

    /// The newest snapshot that the VM could be restored from if its node were lost now. Another node or the bucket
    /// must hold it.
    pub fn restore_point(&self, vm: &Vm) -> Option<&Arc<Snapshot>> {
        let moments = moments_of(self, vm).into_iter();
        moments.map(|(snapshot, _)| snapshot).find(|snapshot| {
            snapshot.nodes.iter().any(|node| *node != vm.node) || self.is_whole_in_bucket(snapshot)
        })
    }
}
