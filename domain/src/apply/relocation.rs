//! Gives suspended VMs to other nodes. Their whole state is in their snapshots, so the old node need not take part.

use std::{slice, sync::Arc};

use super::{
    group_places,
    isolation::IsolationDemand,
    moving,
    origin::Origin,
    placement::{self, PlacementRequest, SourceSnapshot},
    preconditions::{self, wrong_state},
    rescue,
};
use crate::{
    Accelerator, Actor, Candidate, Constraints, Labels, Millis, NodeId, ObjectId, Placing, Power,
    Problem, Rejection, Snapshot, State, Vm, VmId, VmSource,
};

/// Chooses the node on which a suspended VM continues from `snapshot`: its own node if that has the files and room,
/// or else the node with room that lacks the least.
pub(super) fn choose_node(
    state: &State,
    now: Millis,
    vm: &Arc<Vm>,
    snapshot: &Snapshot,
    boots_disk: bool,
    candidates: &[Candidate],
) -> Result<NodeId, Rejection> {
    let own = candidates
        .iter()
        .find(|candidate| candidate.node == vm.node);
    if let Some(own) = own
        && snapshot.nodes.contains(&vm.node)
        && has_ports_free(state, slice::from_ref(vm), vm.node)
        && place(state, vm, snapshot, boots_disk, &[*own]).is_ok()
    {
        return Ok(vm.node);
    }

    match place_anywhere(state, vm, snapshot, boots_disk, candidates) {
        // The departure would have to save the VM again, and could never catch up with one that requests keep waking.
        Err(_) if rescue::is_racing(state, now, vm) => place_anywhere(
            &state.without_cordons(),
            vm,
            snapshot,
            boots_disk,
            candidates,
        ),
        // The planner only estimates, and a cordon must not lock a VM in. The host has the last word.
        Err(_) if own.is_some() && !begins_emulation(state, vm, snapshot, boots_disk) => {
            Ok(vm.node)
        }
        placed => placed,
    }
}

/// True if a guest that ran under KVM would be emulated on its own node, and its owner's limit does not allow that.
fn begins_emulation(state: &State, vm: &Vm, snapshot: &Snapshot, boots_disk: bool) -> bool {
    let content = snapshot.content.as_ref();
    let capacity = state
        .nodes
        .get(&vm.node)
        .and_then(|node| node.capacity.as_ref());
    boots_disk
        && content.is_some_and(|content| content.accelerator == Accelerator::Kvm)
        && capacity.is_some_and(|capacity| capacity.emulates(vm.spec.accelerator))
        && !state.allows_emulation(&vm.ownership.owner, vm.spec.accelerator)
}

fn place_anywhere(
    state: &State,
    vm: &Arc<Vm>,
    snapshot: &Snapshot,
    boots_disk: bool,
    candidates: &[Candidate],
) -> Result<NodeId, Rejection> {
    let members = with_group(state, vm);
    let is_tied = members.iter().any(|member| {
        member.id != vm.id && (member.power != Power::Suspended || member.is_going_back)
    });
    // A VM whose suspension is lost still has its disk, but only on its node.
    if let Some(lost) = members
        .iter()
        .filter_map(|member| state.own_source(member))
        .find(|source| source.is_lost())
    {
        let reason = lost.lost.clone();
        return Err(preconditions::wrong_snapshot_state(
            lost,
            Problem::SnapshotLost { reason },
        ));
    }

    if is_tied {
        let node = state.node_name(vm.node);
        return Err(wrong_state(vm, Problem::GroupNotSuspended { node }));
    }

    let mut clean = candidates.to_vec();
    clean.retain(|candidate| {
        is_clean(state, &members, candidate.node) && has_ports_free(state, &members, candidate.node)
    });
    place(state, vm, snapshot, boots_disk, &clean)
}

fn place(
    state: &State,
    vm: &Arc<Vm>,
    snapshot: &Snapshot,
    boots_disk: bool,
    candidates: &[Candidate],
) -> Result<NodeId, Rejection> {
    let constraints = Constraints {
        node_labels: vm.node_labels.clone(),
        apart_from: Vec::new(),
    };
    let demand = PlacementRequest {
        by: &Actor::cluster(),
        owner: &vm.ownership.owner,
        labels: &Labels::new(),
        constraints: &constraints,
        candidates,
        count: 1,
    };

    let origin = Origin::of_moved(Arc::clone(vm), snapshot.content.as_ref());
    let source = SourceSnapshot {
        holders: &snapshot.nodes,
        lineage: snapshot.lineage,
        ..origin.moment(state)
    };
    let places = if boots_disk {
        placement::of_boots(state, snapshot, &vm.spec, &Placing::Near, &demand)?
    } else {
        placement::of_forks(state, &source, &Placing::Near, &demand)?
    };
    places.first().copied().ok_or_else(moving::nowhere)
}

/// Chooses the node that lists a VM whose own node is removed. It needs no room: a resume chooses again.
pub(super) fn successor(state: &State, vm: &Arc<Vm>) -> Option<NodeId> {
    let members = with_group(state, vm);
    let holders = &state
        .own_source(vm)
        .or_else(|| state.restore_point(vm))?
        .nodes;
    let of_group = group_places::nodes_of(state, vm);
    // A VM that is stopped and started boots on the node that lists it.
    let isolation = IsolationDemand::of_boot(state, &vm.ownership.owner, &vm.spec, false);

    let others = state
        .nodes
        .values()
        .filter(|node| node.id != vm.node && node.has_started());
    others
        .filter(|node| is_clean(state, &members, node.id))
        .min_by_key(|node| {
            (
                !of_group.contains(&node.id),
                isolation.ineligible(node).is_some(),
                !node.schedulable,
                !has_ports_free(state, &members, node.id),
                !holders.contains(&node.id),
                state.vms.count_of(node.id),
            )
        })
        .map(|node| node.id)
}

/// Gives a suspended VM to `node`, with the other members of its group.
pub(super) fn relocate(state: &mut State, now: Millis, vm: &Arc<Vm>, node: NodeId) {
    if vm.node == node {
        return;
    }

    for member in with_group(state, vm) {
        moving::leave(state, now, &member, member.node);
        let moved = Vm {
            node,
            generation: member.generation + 1,
            disk: None,
            ..Vm::clone(&member)
        };
        state.vms.insert(member.id, Arc::new(moved));
    }
}

/// A VM and the other members of its group on its node.
pub(super) fn with_group(state: &State, vm: &Arc<Vm>) -> Vec<Arc<Vm>> {
    let Some(group) = &vm.group else {
        return vec![Arc::clone(vm)];
    };
    let neighbours = state.vms.of(vm.node);
    neighbours
        .filter(|other| {
            other
                .group
                .as_ref()
                .is_some_and(|other| other.id == group.id)
        })
        .cloned()
        .collect()
}

fn is_clean(state: &State, vms: &[Arc<Vm>], node: NodeId) -> bool {
    !vms.iter().any(|vm| state.has_remains(node, vm.id))
}

/// False if another VM on `node` has a host port that a user has chosen for one of `vms`.
fn has_ports_free(state: &State, vms: &[Arc<Vm>], node: NodeId) -> bool {
    let mut chosen = vms
        .iter()
        .flat_map(|vm| vm.ports.values())
        .filter(|port| port.chosen);

    chosen.all(|port| {
        state
            .vms
            .of(node)
            .filter(|other| vms.iter().all(|vm| vm.id != other.id))
            .flat_map(|other| other.ports.values())
            .all(|taken| taken.port != port.port)
    })
}

impl State {
    /// True until `node` has removed what a VM left there. The VM cannot return before that.
    pub fn has_remains(&self, node: NodeId, vm: VmId) -> bool {
        let left = self.tombstones.get(&ObjectId::Left(vm));
        left.is_some_and(|left| left.nodes.contains(&node))
    }

    /// The VM's source, if that is a state of the VM itself: its last suspension, or a snapshot that it was reset to.
    pub fn own_source(&self, vm: &Vm) -> Option<&Arc<Snapshot>> {
        let VmSource::Snapshot(id) = vm.source else {
            return None;
        };
        let is_target = vm.last_reset.is_some_and(|reset| reset.to == id);
        self.snapshots
            .get(&id)
            .filter(|snapshot| snapshot.vm.vm == vm.id || is_target)
    }

    /// The suspension that still has the disk of a VM that was stopped while it was suspended.
    pub fn suspension_with_disk(&self, vm: &Vm) -> Option<&Arc<Snapshot>> {
        if vm.power == Power::Suspended {
            return None;
        }
        let disk = vm.disk.as_ref()?;
        let source = self.own_source(vm)?;
        (source.content.as_ref()?.layers == *disk).then_some(source)
    }
}
