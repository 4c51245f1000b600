//! Corrects a restored state by what the hosts have.
//!
//! After the backup, any VM may have been started, suspended or moved. So the restore marks all VMs as *unconfirmed*, and
//! no node acts before it has sent [`ReportHost`]. A VM takes the node, boot, power and hardware of the newest report. A
//! live guest confirms its VM at once. Anything else may be what a VM left behind when it continued elsewhere, so those VMs
//! wait until every node has reported or is removed.
//!
//! A VM whose newest state is still unknown then has a [`VmGap`]. Only a user's explicit start or resume continues it,
//! because that gives up what a newer backup could bring back.

use std::{collections::BTreeSet, sync::Arc};

use super::{completion::forget_stay, image, moving, relocation, removal, serving, size, trails};
use crate::{
    FoundCondition, FoundHardware, FoundVm, Logged, Millis, NodeId, ObjectId, Outcome, Phase,
    Power, ReportHost, Response, Review, Size, State, Step, Unconfirmed, Unknown, Vm, VmGap, VmId,
};

const MISSING: &str = "nothing of it is left on the nodes that have followed the restored backup: see `fpagent status`";
const LOST_STEPS: &str = "(all steps after the restored backup)";

/// Never refused. A node repeats its report when a duplicate or an unknown object is gone.
pub(super) fn report(state: &mut State, now: Millis, report: &ReportHost) -> Outcome {
    let node = report.node;
    note_unknown(state, report);
    let review = state.review_mut();
    review
        .duplicates
        .retain(|(vm, holder)| *holder != node || report.vms.contains_key(vm));
    if !review.unreported.remove(&node) || !state.nodes.contains_key(&node) {
        return Ok(Response::Done);
    }

    // A drain may have brought the last copies here. Unlisted files would be deleted.
    for id in &report.images {
        image::report(state, *id, node)?;
    }
    for id in &report.snapshots {
        if let Some(snapshot) = state.snapshots.get_mut(id) {
            Arc::make_mut(snapshot).nodes.insert(node);
        }
    }

    drop_replaced_suspensions(state, now, report);

    for (id, found) in &report.vms {
        let Some(vm) = state.vms.get(id).cloned() else {
            continue;
        };
        if let Some(unconfirmed) = state.review.unconfirmed.get(id).copied() {
            compare(state, now, &vm, unconfirmed, node, *found);
        } else if vm.node != node {
            set_aside(state, now, &vm, node, *found);
        } else if found.boot > vm.boot && !state.has_operation(*id) {
            // After a recovery, a node that counted as lost has returned with a longer log.
            adopt(state, now, &vm, node, *found);
        }
    }
    Ok(Response::Done)
}

/// Records the objects that were created after the backup, which a departure could not save.
fn note_unknown(state: &mut State, report: &ReportHost) {
    let is_deleted = |object| state.tombstones.contains_key(&object);
    let vms = report
        .vms
        .keys()
        .filter(|id| !state.vms.contains_key(id) && !is_deleted(ObjectId::Vm(**id)));
    let volumes = report
        .volumes
        .iter()
        .filter(|id| !state.volumes.contains_key(id) && !is_deleted(ObjectId::Volume(**id)));
    let found = Vec::from_iter(
        vms.copied()
            .map(Unknown::Vm)
            .chain(volumes.copied().map(Unknown::Volume)),
    );

    let unknown = &mut state.review_mut().unknown;
    unknown.retain(|(node, _)| *node != report.node);
    unknown.extend(found.into_iter().map(|object| (report.node, object)));
}

/// Records which suspensions of the backup a node no longer has, so that [`conclude`] knows of them.
fn drop_replaced_suspensions(state: &mut State, now: Millis, report: &ReportHost) {
    let held = BTreeSet::from_iter(&report.snapshots);
    let gone: Vec<_> = (state.review.unconfirmed.iter())
        .filter(|(_, unconfirmed)| unconfirmed.was_suspended)
        .filter_map(|(id, _)| state.vms.get(id)?.source.snapshot())
        .filter(|source| !held.contains(source))
        .collect();

    for id in gone {
        let reason = "its files were deleted after the restored backup";
        let _never_refused = removal::lost_snapshot(state, now, id, report.node, reason);
    }
}

impl Unconfirmed {
    /// True for a VM that has not run since its disk was moved. Its node has only the files of that disk.
    pub(crate) fn needs_no_record(self, vm: &Vm) -> bool {
        self.logged == Logged::Unchanged && vm.disk.is_some()
    }

    /// True if a host has nothing that the backup lacks: an earlier boot, or what the known suspension left.
    pub(crate) fn covers(self, found: FoundVm) -> bool {
        found.boot < self.boot
            || (found.boot == self.boot && self.was_suspended && !found.is_live())
    }
}

fn compare(
    state: &mut State,
    now: Millis,
    vm: &Arc<Vm>,
    mut unconfirmed: Unconfirmed,
    node: NodeId,
    found: FoundVm,
) {
    let is_covered = unconfirmed.covers(found);
    let earlier = unconfirmed
        .newest
        .filter(|(other, _)| state.nodes.contains_key(other));
    // A group changes its node only by a resume, which begins a new boot.
    let may_have_moved = !is_covered && (vm.group.is_none() || found.boot > unconfirmed.boot);
    if earlier.is_some_and(|(_, earlier)| earlier >= found) || (node != vm.node && !may_have_moved)
    {
        return set_aside(state, now, vm, node, found);
    }

    unconfirmed.newest = Some((node, found));
    state.review_mut().unconfirmed.insert(vm.id, unconfirmed);
    if is_covered {
        return;
    }

    adopt(state, now, vm, node, found);
    if unconfirmed.logged != Logged::Unchanged {
        note_lost_steps(state, now, vm);
    }
    if found.is_live() {
        state.review_mut().unconfirmed.remove(&vm.id);
    }
    if let Some((other, earlier)) = earlier
        && let Some(vm) = state.vms.get(&vm.id).cloned()
    {
        set_aside(state, now, &vm, other, earlier);
    }
}

/// Without this step, one undo would silently take back all steps since the backup, and the backup's last one.
pub(crate) fn note_lost_steps(state: &mut State, now: Millis, vm: &Vm) {
    if !vm.spec.checkpoints.is_on() {
        return;
    }

    trails::change(state, vm.id, |trail| {
        // A redo would return to a state from before the backup.
        trail.undone = None;
        if trail
            .gaps
            .first()
            .is_none_or(|gap| gap.step.command != LOST_STEPS)
        {
            trail.add_gap(Step::new(LOST_STEPS, None, now), "the backup lacks it");
        }
    });
}

/// Deals with what `node` has of a VM that lives elsewhere. It is deleted only if the VM has continued after it.
fn set_aside(state: &mut State, now: Millis, vm: &Vm, node: NodeId, found: FoundVm) {
    if node == vm.node {
        return;
    }

    let is_handed_over = found.boot == vm.boot
        && (found.condition == FoundCondition::Held || state.has_remains(node, vm.id));
    if !found.is_live() && (found.boot < vm.boot || is_handed_over) {
        moving::leave(state, now, vm, node);
    } else {
        spare(state, vm.id, node);
        state.review_mut().duplicates.insert((vm.id, node));
    }
}

/// Withdraws the backup's order to delete what a VM left on `node`, because the VM has returned since.
fn spare(state: &mut State, vm: VmId, node: NodeId) {
    let _never_refused = removal::purged(state, node, &[ObjectId::Left(vm)]);
}

/// Changes a VM so that the reconciler of `node` leaves it as it was found.
fn adopt(state: &mut State, now: Millis, vm: &Arc<Vm>, node: NodeId, mut found: FoundVm) {
    // A power failure in the middle of a suspension leaves the same record as a complete one. Only the state can tell.
    let has_failed = vm.phase == Phase::Failed && vm.node == node && vm.boot == found.boot;
    if has_failed && found.condition == FoundCondition::Suspended {
        found.condition = FoundCondition::Ended;
    }

    spare(state, vm.id, node);
    if node != vm.node {
        for member in relocation::with_group(state, vm) {
            forget_stay(state, member.node, member.id);
            let moved = Vm {
                node,
                ..Vm::clone(&member)
            };
            state.vms.insert(member.id, Arc::new(moved));
        }
    }

    let (power, phase) = power_of(vm, node, found);
    state.vms.change(&vm.id, |vm| {
        adopt_hardware(vm, found);
        vm.generation = (vm.generation + 1).max(found.boot);
        vm.boot = found.boot;
        vm.reported_boot = found.boot;
        vm.power = power;
        vm.phase = phase;
        vm.disk = None;
        vm.tentative = None;
        vm.next_start = None;
        vm.rests_from = None;
    });
    serving::defer_retention(state, now, vm.id);
    serving::follow_power(state, now, vm.id);

    // A VM that a user has stopped while it was suspended has no memory to lose.
    let was_stopped = vm.boot == found.boot && matches!(vm.power, Power::Stopped { .. });
    let gaps = &mut state.review_mut().gaps;
    if found.hardware.has_other_layers {
        gaps.insert(vm.id, (found.boot, VmGap::OtherLayers));
    } else if found.condition != FoundCondition::Suspended {
        gaps.remove(&vm.id);
    } else if !was_stopped {
        gaps.insert(vm.id, (found.boot, VmGap::SuspendedSince));
    }
}

/// The next capture, move or boot takes its sizes from the specification. With outdated ones, a snapshot could not be
/// loaded, and a new layer would cut off the end of the disk.
fn adopt_hardware(vm: &mut Vm, found: FoundVm) {
    let FoundHardware {
        cpus,
        memory_bytes,
        has_maxima,
        disk_bytes,
        ..
    } = found.hardware;
    vm.spec.disk_bytes = vm.spec.disk_bytes.max(disk_bytes.min(size::MAX_DISK));

    // Within a boot, the hardware is fixed, and only the backup knows of a change that awaits the next one.
    if found.boot <= vm.boot || found.hardware.fits(&vm.spec) {
        return;
    }
    let whole = Size { cpus, memory_bytes };
    vm.spec.set_size(whole);
    vm.spec.maxima = has_maxima.then_some(whole);
    vm.boots();
}

impl FoundHardware {
    /// Hardware with maxima has its memory in slots of this size.
    pub const SLOT_BYTES: u64 = 128 << 20;

    /// True if `spec` gives a guest these CPUs and this memory.
    fn fits(self, spec: &crate::VmSpec) -> bool {
        let memory_bytes = match spec.maxima {
            Some(maxima) => maxima.memory_bytes.next_multiple_of(Self::SLOT_BYTES),
            None => spec.memory_bytes,
        };
        (self.cpus, self.memory_bytes, self.has_maxima)
            == (spec.max_cpus(), memory_bytes, spec.maxima.is_some())
    }
}

fn power_of(vm: &Vm, node: NodeId, found: FoundVm) -> (Power, Phase) {
    use FoundCondition::{Ended, Frozen, Held, Paused, Running, Stopped, Suspended};

    let is_same_process = vm.node == node && vm.boot == found.boot;
    match (found.condition, vm.power) {
        // Only a new boot can have taken back a request to stop.
        (_, Power::Stopped { .. }) if is_same_process => (vm.power, vm.phase),
        (Held | Frozen, Power::Paused) if is_same_process => (Power::Paused, Phase::Paused),
        (Running | Held | Frozen, _) => (Power::Running, Phase::Running),
        (Paused, _) => (Power::Paused, Phase::Paused),
        // The restart policy decides.
        (Ended, _) => (Power::Running, Phase::Failed),
        (Stopped | Suspended, _) => (Power::Stopped { force: false }, Phase::Stopped),
    }
}

/// Confirms the remaining VMs once the last node has reported or is removed.
pub(super) fn conclude(state: &mut State) {
    if state.review.unconfirmed.is_empty() || !state.unreported_nodes().is_empty() {
        return;
    }

    for (id, unconfirmed) in std::mem::take(&mut state.review_mut().unconfirmed) {
        let Some(gap) = state
            .vms
            .get(&id)
            .and_then(|vm| gap_of(state, vm, unconfirmed))
        else {
            continue;
        };
        state.review_mut().gaps.insert(id, (unconfirmed.boot, gap));
        if gap == VmGap::Unverified {
            continue;
        }

        state.vms.change(&id, |vm| {
            vm.rests_from = None;
            // This includes a VM that had yet to start: it may run on a node that the state lacks.
            if vm.counts_as_running() {
                vm.phase = Phase::Failed;
                vm.reported_boot = vm.boot;
                vm.next_start = None;
                MISSING.clone_into(&mut vm.reason);
            }
        });
    }
}

/// Judges a VM of which all nodes have said what they have.
fn gap_of(state: &State, vm: &Vm, unconfirmed: Unconfirmed) -> Option<VmGap> {
    // A host has had a newer state, or the removal of the VM's node has restored it.
    if vm.boot != unconfirmed.boot || vm.phase == Phase::Failed {
        return None;
    }

    let has_record = unconfirmed.newest.is_some();
    if vm.power != Power::Suspended {
        return (!has_record && !unconfirmed.needs_no_record(vm)).then_some(VmGap::Missing);
    }

    let is_lost = state.own_source(vm).is_some_and(|source| source.is_lost());
    match unconfirmed.logged {
        Logged::Changed if unconfirmed.was_suspended => Some(VmGap::Missing),
        _ if has_record => None,
        _ if is_lost => Some(VmGap::Missing),
        Logged::Unknown if unconfirmed.was_suspended => Some(VmGap::Unverified),
        _ => None,
    }
}

impl State {
    pub(crate) fn review_mut(&mut self) -> &mut Review {
        Arc::make_mut(&mut self.review)
    }

    /// Lets a VM expire again, because a user has set its lifetime.
    pub(super) fn confirm_life(&mut self, vm: VmId) {
        if self.review.kept_vms.contains(&vm) {
            self.review_mut().kept_vms.remove(&vm);
        }
    }

    /// See [`Review::unconfirmed`].
    pub fn is_unconfirmed(&self, vm: VmId) -> bool {
        self.review.unconfirmed.contains_key(&vm)
    }

    /// True until `node` has said what it has after a restore. Until then, it must change nothing.
    pub fn awaits_report(&self, node: NodeId) -> bool {
        self.review.unreported.contains(&node)
    }

    /// The names of the nodes for which unconfirmed VMs wait.
    pub(crate) fn unreported_nodes(&self) -> Vec<String> {
        let members = self
            .review
            .unreported
            .iter()
            .filter_map(|id| self.nodes.get(id));
        members.map(|node| node.name.clone()).collect()
    }

    /// The gap of a VM, unless it was started since.
    pub fn gap(&self, vm: &Vm) -> Option<VmGap> {
        let &(boot, gap) = self.review.gaps.get(&vm.id)?;
        (boot == vm.boot).then_some(gap)
    }

    /// Why a VM must not continue by itself, as on a request for one of its ports. `None` if it may.
    pub fn blocking_gap(&self, vm: &Vm) -> Option<VmGap> {
        self.gap(vm)
            .filter(|gap| matches!(gap, VmGap::Missing | VmGap::SuspendedSince))
    }

    /// The VMs and volumes of `node` that the state lacks.
    pub fn unknown_on(&self, node: NodeId) -> impl Iterator<Item = Unknown> {
        let unknown = self.review.unknown.iter();
        unknown.filter_map(move |(holder, object)| (*holder == node).then_some(*object))
    }

    /// The gaps of the VMs that were neither started nor deleted since.
    pub(crate) fn open_gaps(&self) -> impl Iterator<Item = (&Arc<Vm>, VmGap)> {
        self.review.gaps.iter().filter_map(|(id, (boot, gap))| {
            Some((self.vms.get(id).filter(|vm| vm.boot == *boot)?, *gap))
        })
    }

    /// True if `node` must not end a VM's process, although the state does not place the VM there: the state was
    /// restored, and records neither the VM's deletion nor its departure from the node.
    pub fn may_have_forgotten(&self, vm: VmId, node: NodeId) -> bool {
        self.forgotten.is_some()
            && self.nodes.contains_key(&node)
            && !self.has_remains(node, vm)
            && !self.tombstones.contains_key(&ObjectId::Vm(vm))
    }
}
