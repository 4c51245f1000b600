//! Forks and resets that boot a snapshot's disk, and the refusal that offers this if no node can load the memory.

use std::sync::Arc;

use super::{
    fields::invalid,
    origin::{self, Origin},
    placement::{self, PlacementRequest},
    preconditions::{wrong_snapshot_state, wrong_state},
    size,
};
use crate::{
    command::{Candidate, ForkSource, Placing},
    compatible::{self, Misfit},
    features::BOOT_DISK,
    ids::{NodeId, OperationId},
    model::{Accelerator, Content, Node, OperationKind, SecondCopies, Size, Snapshot, State, Vm},
    problem::Problem,
    response::Rejection,
};

/// Refuses a snapshot that cannot be started in the requested way.
pub(super) fn check(
    state: &State,
    snapshot: &Snapshot,
    boots_disk: bool,
    paused: bool,
    candidates: &[Candidate],
) -> Result<(), Rejection> {
    if !boots_disk {
        return check_loadable(state, snapshot, candidates);
    }
    if paused {
        return Err(invalid("bootDisk", Problem::BootsPaused));
    }
    if snapshot.spec.disk_bytes == 0 {
        return Err(wrong_snapshot_state(snapshot, Problem::NoDiskToBoot));
    }
    Ok(())
}

/// Refuses a snapshot whose memory no online node can load. Nodes that cannot run any VM are left to the planner.
fn check_loadable(
    state: &State,
    snapshot: &Snapshot,
    candidates: &[Candidate],
) -> Result<(), Rejection> {
    if !state.has_feature(BOOT_DISK) {
        return Ok(());
    }
    let Some(content) = &snapshot.content else {
        return Ok(());
    };

    // A reset in a cluster of one node has no candidates.
    let mut online = state
        .nodes
        .values()
        .filter(|node| {
            candidates.is_empty() || candidates.iter().any(|online| online.node == node.id)
        })
        .filter_map(|node| node.capacity.as_ref())
        .filter(|capacity| !capacity.qemu_version.is_empty())
        .peekable();
    let Some(first) = online.peek().copied() else {
        return Ok(());
    };
    if online.any(|capacity| compatible::can_load(capacity, content)) {
        return Ok(());
    }

    let processor =
        match compatible::processor_misfit(content, &first.processor, &first.cpu_features) {
            Some(Misfit::Lacks(features)) => format!("a processor with {features}"),
            Some(Misfit::OtherProcessor) | None => content.processor.clone(),
        };

    // The user may prefer to wait for this node.
    let offline = state.nodes.values().find(|node| node.can_load(content));
    let problem = Problem::Unloadable {
        qemu: content.qemu_version.clone(),
        kvm_processor: (content.accelerator == Accelerator::Kvm).then_some(processor),
        offline: offline.map(|node| node.name.clone()),
        has_disk: snapshot.spec.disk_bytes > 0,
    };
    Err(wrong_snapshot_state(snapshot, problem))
}

impl Node {
    /// True if the node has reported all that a snapshot's memory needs.
    pub fn can_load(&self, content: &Content) -> bool {
        self.capacity
            .as_ref()
            .is_some_and(|capacity| compatible::can_load(capacity, content))
    }
}

/// The snapshot that is forked. `None` if a VM is forked.
fn forked_snapshot<'a>(state: &'a State, origin: &Origin) -> Option<&'a Arc<Snapshot>> {
    state.snapshots.get(&origin.existing?)
}

/// Chooses the nodes for forks that load their memory. They leave a snapshot's node if only other nodes can load it.
pub(super) fn place_loading(
    state: &State,
    origin: &Origin,
    mut placing: &Placing,
    demand: &PlacementRequest<'_>,
) -> Result<Vec<NodeId>, Rejection> {
    if state.has_feature(BOOT_DISK)
        && let Some(snapshot) = forked_snapshot(state, origin)
        && let Some(content) = &snapshot.content
    {
        check_loadable(state, snapshot, demand.candidates)?;

        let holder = state.nodes.get(&origin.node);
        if *placing == Placing::WithSource && holder.is_some_and(|node| !node.can_load(content)) {
            placing = &Placing::Near;
        }
    }
    placement::of_forks(state, &origin.moment(state), placing, demand)
}

/// Chooses the nodes for forks that boot their disk.
pub(super) fn place_booting(
    state: &State,
    origin: &Origin,
    paused: bool,
    placing: &Placing,
    demand: &PlacementRequest<'_>,
) -> Result<Vec<NodeId>, Rejection> {
    let snapshot = forked_snapshot(state, origin)
        .ok_or_else(|| invalid("bootDisk", Problem::BootsOnlySnapshots))?;
    check(state, snapshot, true, paused, demand.candidates)?;
    placement::of_boots(state, snapshot, &origin.spec, placing, demand)
}

/// Like [`crate::places_of_fork`], for forks that boot their disk.
pub fn places_of_boots(
    state: &State,
    source: &ForkSource,
    size: Size,
    placing: &Placing,
    demand: &PlacementRequest<'_>,
) -> Result<Vec<NodeId>, Rejection> {
    let mut origin = origin::find(state, demand.by, source, demand.candidates)?;
    size::change_live(&mut origin.spec, size)?;
    place_booting(state, &origin, false, placing, demand)
}

/// Makes a fork or a reset that has just begun boot its disk. Its VMs count with the memory of a boot from now on.
pub(super) fn mark(state: &mut State, id: OperationId) {
    let Some(operation) = state.operations.get_mut(&id).map(Arc::make_mut) else {
        return;
    };
    operation.boots_disk = true;

    let vms: Vec<_> = match operation.kind {
        OperationKind::Fork => (0..operation.count)
            .map(|number| id.child(number))
            .collect(),
        _ => operation.vm.into_iter().collect(),
    };
    for vm in vms {
        state.vms.change(&vm, Vm::boots);
    }
}

/// Records how a suspension that is about to begin is resumed. Changes nothing if it refuses.
pub(super) fn set_for_resume(state: &mut State, vm: &Vm, boots: bool) -> Result<(), Rejection> {
    if boots == vm.serving.boots_on_resume() {
        return Ok(());
    }
    if vm.serving.sandbox.is_none() {
        return Err(wrong_state(vm, Problem::NotASandbox));
    }
    if vm.spec.disk_bytes == 0 {
        return Err(wrong_state(vm, Problem::NoDiskToBoot));
    }

    state.vms.change(&vm.id, |vm| {
        if let Some(sandbox) = &mut Arc::make_mut(&mut vm.serving).sandbox {
            sandbox.boots_on_resume = boots;
        }
    });
    Ok(())
}

impl State {
    /// True if a sandbox that pauses without memory should be suspended, and not stopped. Only the disk in a snapshot
    /// gets copies, so this is worth its cost wherever copies are made.
    pub fn suspends_for_disk(&self, vm: &Vm) -> bool {
        let has_second_copies = self.nodes.len() > 1 && self.second_copies != SecondCopies::Off;
        self.has_feature(BOOT_DISK)
            && vm.spec.disk_bytes > 0
            && (has_second_copies || self.bucket.is_some())
    }
}
