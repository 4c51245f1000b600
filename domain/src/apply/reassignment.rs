//! Moves new VMs off a node that stops answering.
//!
//! A fork or a created VM that could also start elsewhere begins as [tentative](Vm::tentative). Its node fetches and
//! loads its files, but starts the guest only after [`ClaimVms`]. Until then, [`ReassignVms`] can give the VM to another
//! node. The log orders the two commands, so the guest never runs twice, even if the first node was only slow.

use std::sync::Arc;

use super::{
    origin,
    placement::{self, PlacementRequest},
    resized,
};
use crate::{
    Candidate, ClaimVms, Constraints, Holding, NodeId, Outcome, Placing, ReassignVms, Response,
    State, Tentative, Vm, VmId, VmSource, features::REASSIGNMENT,
};

/// The value of [`Vm::tentative`] for a new VM. A claim costs an entry of the log, so a VM that only its own node can
/// start does without.
pub(super) fn tentative(
    state: &State,
    vm: &Vm,
    request: &Arc<Tentative>,
    has_files_elsewhere: bool,
) -> Option<Arc<Tentative>> {
    let is_bound = vm.group.is_some() || vm.spec.has_devices() || !vm.ports.is_empty();
    let has_choice = state.has_feature(REASSIGNMENT) && state.nodes.len() > 1;
    (has_choice && has_files_elsewhere && !is_bound).then(|| Arc::clone(request))
}

/// Never refused: VMs may have been reassigned or deleted. The node finds the result in the state.
pub(super) fn claim(state: &mut State, command: &ClaimVms) -> Outcome {
    for id in &command.vms {
        if state
            .vms
            .get(id)
            .is_some_and(|vm| vm.node == command.node && vm.tentative.is_some())
        {
            state.vms.change(id, |vm| vm.tentative = None);
        }
    }
    Ok(Response::Done)
}

/// Never refused: VMs that no candidate can take keep waiting for their node.
pub(super) fn reassign(state: &mut State, command: &ReassignVms) -> Outcome {
    let vms = Vec::from_iter(state.vms.active_of(command.from).map(|vm| vm.id));
    vms.iter().for_each(|vm| leave_warm_copy(state, *vm));
    let vms = Vec::from_iter(state.vms.active_of(command.from).cloned());

    // Place the VMs one by one: each takes capacity that the next cannot use.
    for vm in vms {
        let Some(node) = next_node(state, &vm, &command.candidates) else {
            continue;
        };
        let reassigned = Vm {
            node,
            generation: vm.generation + 1,
            ..Vm::clone(&vm)
        };
        state.vms.insert(vm.id, Arc::new(reassigned));
        super::completion::forget_stay(state, vm.node, vm.id);

        // The node of a fork handles its cancellation, and reports its deleted children.
        if let Some(fork) = vm.operation.and_then(|id| state.operations.get_mut(&id))
            && fork.node == command.from
        {
            Arc::make_mut(fork).node = node;
        }
    }
    Ok(Response::Done)
}

/// Only the silent node has its warm copy, so a tentative fork goes back to the template, unless it has named the copy.
fn leave_warm_copy(state: &mut State, id: VmId) {
    let vm = &state.vms[&id];
    let source = vm.source.snapshot().filter(|_| vm.tentative.is_some());
    let template = source.and_then(|source| state.template_of_warm(source));
    let template = template.filter(|template| vm.parent.as_ref() == Some(&template.vm));
    if let Some((template, fork)) = template.map(|one| one.id).zip(vm.operation) {
        state
            .vms
            .change(&id, |vm| resized::change_source(vm, template));
        if let Some(fork) = state.operations.get_mut(&fork) {
            Arc::make_mut(fork).snapshot = template;
        }
    }
}

/// Returns `None` unless the VM is tentative, and a candidate has capacity for it and can get its files.
fn next_node(state: &State, vm: &Vm, candidates: &[Candidate]) -> Option<NodeId> {
    let request = vm.tentative.as_ref()?;
    let mut others = candidates.to_vec();
    others.retain(|candidate| candidate.node != vm.node);

    let files = vm
        .source
        .snapshot()
        .map_or(Holding::Image(vm.spec.image), Holding::Snapshot);
    let online = others.iter().map(|candidate| candidate.node).collect();
    if state.awaited_holder(files, &online).is_some() {
        return None;
    }

    let demand = PlacementRequest {
        by: &request.by,
        owner: &vm.ownership.owner,
        labels: &vm.labels,
        constraints: &Constraints {
            node_labels: vm.node_labels.clone(),
            apart_from: request.apart_from.clone(),
        },
        candidates: &others,
        count: 1,
    };
    if vm.source == VmSource::Image {
        let image = state.images.get(&vm.spec.image)?;
        return placement::of_vm(state, &demand, None, &vm.spec, image).ok();
    }

    let placing = if request.spreads {
        Placing::Spread
    } else {
        Placing::Near
    };
    place_fork(state, vm, &placing, &demand)
}

fn place_fork(
    state: &State,
    vm: &Vm,
    placing: &Placing,
    demand: &PlacementRequest<'_>,
) -> Option<NodeId> {
    let fork = state.operations.get(&vm.operation?)?;
    let snapshot = state.snapshots.get(&fork.snapshot)?;
    let mut origin = origin::of_snapshot(state, demand.by, snapshot, demand.candidates).ok()?;
    origin.spec = vm.spec.clone();

    let places = if fork.boots_disk {
        placement::of_boots(state, snapshot, &vm.spec, placing, demand)
    } else {
        placement::of_forks(state, &origin.moment(state), placing, demand)
    };
    places.ok()?.pop()
}

impl State {
    /// True if [`ReassignVms`] would move at least one VM off `node`.
    pub fn would_reassign(&self, node: NodeId, candidates: &[Candidate]) -> bool {
        self.vms
            .active_of(node)
            .any(|vm| next_node(self, vm, candidates).is_some())
    }
}
