//! Even placement over zones, and over the nodes of each zone.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use super::{Request, hosts::EligibleHost};
use crate::ids::NodeId;

/// The next free place on a node, compared in this order: VMs of the request already placed there, data to transfer,
/// load with the new VM, number of VMs on the node, node number. The last value is the index in `takers`.
type Place = (u32, u64, u64, usize, NodeId, usize);

/// Next places in a zone, best first, and the number of the request's VMs already placed there.
#[derive(Default)]
struct Zone {
    places: BinaryHeap<Reverse<Place>>,
    here: u32,
}

/// Places the VMs one by one, each in the zone with the fewest of them, on the node with the fewest.
pub(super) fn spread(request: &Request, takers: &[EligibleHost<'_>]) -> Vec<NodeId> {
    let mut zones: BTreeMap<&str, Zone> = BTreeMap::new();
    for (number, taker) in takers.iter().enumerate() {
        let zone = zones.entry(taker.host.zone).or_default();
        zone.places.extend(next_place(request, takers, number, 0));
    }
    let mut zones: Vec<Zone> = zones.into_values().collect();

    let mut next: BinaryHeap<_> = (0..zones.len())
        .filter_map(|number| zone_rank(&zones, number))
        .collect();
    let mut nodes = Vec::with_capacity(request.count as usize);
    while nodes.len() < request.count as usize {
        let Some(Reverse((_, (here, _, _, _, node, taker), number))) = next.pop() else {
            break;
        };
        nodes.push(node);
        let zone = &mut zones[number];
        zone.places.pop();
        zone.places
            .extend(next_place(request, takers, taker, here + 1));
        zone.here += 1;
        next.extend(zone_rank(&zones, number));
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
    let moves = if request.weighs_transfer {
        0
    } else {
        host.moves_bytes
    };
    let vms = host.vms + here as usize;
    let place = (here, moves, load, vms, host.node, number);
    (here < most).then_some(Reverse(place))
}

/// The rank of the zone `number`: the VMs that it already gets, then its best place. `None` if the zone is full.
fn zone_rank(zones: &[Zone], number: usize) -> Option<Reverse<(u32, Place, usize)>> {
    let Zone { places, here } = &zones[number];
    places
        .peek()
        .map(|Reverse(place)| Reverse((*here, *place, number)))
}
