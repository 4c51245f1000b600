//! Where the members of a group are.
//!
//! Members run on one node. When that node leaves, the running ones are suspended, and the disks of the stopped ones
//! then move one by one. The group is *split* meanwhile, and no member may start until all are on one node again.

use std::{collections::BTreeSet, sync::Arc};

use super::{preconditions, rescue};
use crate::{InGroup, NodeId, OperationKind, Problem, Rejection, State, Vm};

/// Members of an owner's group, ordered by id.
pub(super) fn members<'a>(
    state: &'a State,
    owner: &str,
    name: &str,
) -> Vec<(&'a InGroup, &'a Arc<Vm>)> {
    let all = state.vms.values().filter(|vm| vm.ownership.owner == owner);
    let of_it = all.filter_map(|vm| Some((vm.group.as_ref()?, vm)));
    of_it.filter(|(group, _)| group.name == name).collect()
}

/// The nodes that the members of a VM's group are on or are moving to. Empty for a VM without a group.
pub(super) fn nodes_of(state: &State, vm: &Vm) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    if let Some(group) = &vm.group {
        for (_, member) in members(state, &vm.ownership.owner, &group.name) {
            let moving =
                preconditions::open_of(state, member.id, |kind| kind == OperationKind::Move);
            nodes.insert(member.node);
            nodes.extend(moving.and_then(|operation| operation.to));
        }
    }
    nodes
}

/// Refuses a member of a split group, which would run without the others' network.
pub(super) fn check_together(state: &State, vm: &Vm) -> Result<(), Rejection> {
    let nodes = nodes_of(state, vm);
    if nodes.len() < 2 {
        return Ok(());
    }
    let nodes = nodes.iter().map(|node| state.node_name(*node)).collect();
    Err(preconditions::wrong_state(
        vm,
        Problem::GroupSplit { nodes },
    ))
}

/// Refuses a member of a group, unless no member runs, and the group must leave its node or is split already.
pub(super) fn check_movable(state: &State, vm: &Vm) -> Result<(), Rejection> {
    let Some(group) = &vm.group else {
        return Ok(());
    };

    let members = members(state, &vm.ownership.owner, &group.name);
    let is_at_rest = !members.iter().any(|(_, member)| member.may_run());
    if is_at_rest && (rescue::is_departing(state, vm) || nodes_of(state, vm).len() > 1) {
        return Ok(());
    }
    Err(preconditions::wrong_state(vm, group.why_it_stays()))
}
