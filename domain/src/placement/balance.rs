//! Placement with the lowest load.

use std::{cmp::Reverse, collections::BinaryHeap};

use super::{Request, hosts::EligibleHost};
use crate::ids::NodeId;

/// A place for one VM; the smallest is the best. Ranked by load, bytes to transfer, number of VMs and node. The last
/// two values are the host's index, and the number of VMs that it already gets.
type Place = (u64, u64, usize, NodeId, usize, u32);

/// Places the VMs one by one, each on the node whose load with the VM is the lowest. This minimizes the highest load:
/// the load of a node grows with each VM, so the places chosen are the lightest of all.
pub(super) fn balance(request: &Request, takers: &[EligibleHost<'_>]) -> Vec<NodeId> {
    let mut places: BinaryHeap<_> = (0..takers.len())
        .filter_map(|number| next_place(request, takers, number, 0))
        .collect();

    let mut nodes = Vec::with_capacity(request.count as usize);
    while nodes.len() < request.count as usize {
        let Some(Reverse((_, _, _, node, number, here))) = places.pop() else {
            break;
        };
        nodes.push(node);
        places.extend(next_place(request, takers, number, here + 1));
    }
    nodes
}

/// The rank of one more VM on the host `number`, which already gets `here`. `None` if the host is full.
fn next_place(
    request: &Request,
    takers: &[EligibleHost<'_>],
    number: usize,
    here: u32,
) -> Option<Reverse<Place>> {
    let EligibleHost { host, most } = takers[number];
    let load = host.cost_with(request, here + 1);
    let moves = if here == 0 { host.moves_bytes } else { 0 };
    let vms = host.vms + here as usize;
    (here < most).then_some(Reverse((load, moves, vms, host.node, number, here)))
}
