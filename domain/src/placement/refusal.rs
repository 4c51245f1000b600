//! Explains why a request does not fit.

use std::{cmp::Reverse, collections::BinaryHeap};

use super::{Host, Request, hosts::Limit};
use crate::{command::Room, problem::Problem};

/// Maximum number of nodes in an explanation.
const LISTED: usize = 12;

/// Not all VMs of a request fit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Number of VMs that do not fit.
    pub short: u32,
    /// One line for each node. Nodes that lack room come first.
    pub reasons: Vec<Problem>,
}

/// Builds the explanation. The missing VMs are attributed as if they were spread: always to the node with the least
/// room.
pub(super) fn refusal(request: &Request, hosts: &[Host<'_>]) -> Refusal {
    let most: Vec<(u32, Limit)> = hosts.iter().map(|host| host.most(request)).collect();
    let is_eligible = |number: &usize| hosts[*number].ineligible.is_none();
    let room: u64 = (0..hosts.len())
        .filter(is_eligible)
        .map(|number| u64::from(most[number].0))
        .sum();
    let short = request.count.saturating_sub(room as u32);

    let mut lacking = vec![0_u32; hosts.len()];
    let lacks_room = |number: &usize| is_eligible(number) && most[*number].1 != Limit::One;
    let mut lowest: BinaryHeap<_> = (0..hosts.len())
        .filter(lacks_room)
        .map(|number| Reverse((most[number].0, number)))
        .collect();
    for _ in 0..short {
        if let Some(Reverse((has, number))) = lowest.pop() {
            lacking[number] += 1;
            lowest.push(Reverse((has + 1, number)));
        }
    }

    let mut order: Vec<usize> = (0..hosts.len()).collect();
    // Nodes that lack room are more informative than nodes that cannot take any VM.
    order.sort_by_key(|number| (Reverse(lacking[*number]), !is_eligible(number)));
    order.retain(|number| !is_eligible(number) || lacking[*number] > 0 || !lacks_room(number));
    let more = order.len().saturating_sub(LISTED);
    let mut reasons: Vec<Problem> = order
        .iter()
        .take(LISTED)
        .map(|number| reason(request, &hosts[*number], most[*number].1, lacking[*number]))
        .collect();
    if more > 0 {
        reasons.push(Problem::MoreNodes { count: more });
    }
    Refusal { short, reasons }
}

fn reason(request: &Request, host: &Host<'_>, limit: Limit, short: u32) -> Problem {
    let node = host.name.to_owned();
    let each_mib = request.memory_bytes.div_ceil(1 << 20);
    match (host.ineligible, limit) {
        (Some(ineligible), _) => ineligible.problem(node),
        (None, Limit::Promised) => Problem::NodeMemoryPromised {
            node,
            short,
            each_mib,
            total_mib: mib(host.memory_bytes),
            promised_mib: mib(host.load.promised_bytes()),
            shared_mib: (host.shared_bytes > 0).then(|| mib(host.shared_bytes)),
        },
        (None, Limit::Memory) => Problem::NodeLacksMemory {
            node,
            short,
            each_mib,
            free_mib: mib(host.free_bytes().unwrap_or(0)),
            // A node reports 0 free memory also when it is under memory pressure.
            reports_none: matches!(host.room, Some(Room { memory_mib: 0, .. })),
        },
        (None, Limit::Disk) => Problem::NodeLacksDisk {
            node,
            short,
            free_mib: mib(host.free_disk().unwrap_or(0)),
            needed_mib: mib(host.disk_bytes),
        },
        (None, Limit::Devices) => Problem::NodeLacksFreeDevices { node, short },
        (None, Limit::One) => Problem::NodeTakesOne { node },
    }
}

/// Converts bytes to MiB, rounding down.
fn mib(bytes: u64) -> u64 {
    bytes >> 20
}
