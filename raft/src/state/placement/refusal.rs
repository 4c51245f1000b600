//! Explains why a request does not fit.

use std::{cmp::Reverse, collections::BinaryHeap, fmt};

use super::{Host, Limit, Request};
use crate::state::{command::Room, model::Accelerator};

/// Maximum number of nodes in an explanation.
const LISTED: usize = 12;

/// Not all VMs of a request fit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Number of VMs that do not fit.
    pub short: u32,
    /// One line for each node. Nodes that lack room come first.
    pub reasons: Vec<String>,
}

/// Why a node cannot take any VM of a request, regardless of room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unfit<'a> {
    /// The node has not been heard of recently.
    Offline,
    /// The node accepts no new VMs.
    Cordoned,
    /// The node has not reported its capacity.
    Unreported,
    /// The node has no usable QEMU.
    NoQemu,
    /// The node lacks the requested devices, free or not.
    NoDevices,
    /// The node lacks this accelerator.
    Lacks(Accelerator),
    /// The node's QEMU version cannot load the snapshot.
    OtherQemu {
        /// The node's version.
        has: &'a str,
        /// The version that made the snapshot.
        wanted: &'a str,
    },
    /// The node's processor differs from the one that the snapshot needs.
    OtherProcessor {
        /// The node's processor.
        has: &'a str,
        /// The processor that the snapshot was made on.
        wanted: &'a str,
    },
    /// The node lacks a required label.
    Unlabelled {
        /// The label's key.
        key: &'a str,
        /// The required value.
        value: &'a str,
    },
    /// The node has a VM that the new VMs must be kept apart from.
    Has(&'a str),
}

impl fmt::Display for Unfit<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Offline => write!(f, "is offline"),
            Self::Cordoned => write!(f, "is cordoned"),
            Self::Unreported => write!(f, "has not reported what it can do yet"),
            Self::NoDevices => write!(f, "has too few such devices released (`fpagent device ls`)"),
            Self::NoQemu => write!(f, "has no usable QEMU"),
            Self::Lacks(Accelerator::Auto) => write!(f, "has no accelerator, not even emulation"),
            Self::Lacks(Accelerator::Kvm) => write!(f, "has no usable KVM"),
            Self::Lacks(Accelerator::Tcg) => write!(f, "has no software emulation"),
            Self::OtherQemu { has, wanted } => {
                write!(f, "has QEMU {has}, and QEMU {wanted} captured it")
            }
            Self::OtherProcessor { has, wanted } => write!(
                f,
                "has another processor ({has}) than it was captured on ({wanted})"
            ),
            Self::Unlabelled { key, value } => write!(f, "has no label {key}={value}"),
            Self::Has(what) if what.contains('=') => write!(f, "has a VM with {what}"),
            Self::Has(what) => write!(f, "has VM {what}"),
        }
    }
}

/// Builds the explanation. The missing VMs are attributed as if they were spread: always to the node with the least
/// room.
pub(super) fn refusal(request: &Request, hosts: &[Host<'_>]) -> Refusal {
    let most: Vec<(u32, Limit)> = hosts.iter().map(|host| host.most(request)).collect();
    let fit = |number: &usize| hosts[*number].unfit.is_none();
    let room: u64 = (0..hosts.len())
        .filter(fit)
        .map(|number| u64::from(most[number].0))
        .sum();
    let short = request.count.saturating_sub(room as u32);

    let mut lacking = vec![0_u32; hosts.len()];
    let lacks = |number: &usize| fit(number) && most[*number].1 != Limit::One;
    let mut lowest: BinaryHeap<_> = (0..hosts.len())
        .filter(lacks)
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
    order.sort_by_key(|number| (Reverse(lacking[*number]), !fit(number)));
    let telling = |number: &usize| !fit(number) || lacking[*number] > 0 || !lacks(number);
    order.retain(telling);
    let more = order.len().saturating_sub(LISTED);
    let mut reasons: Vec<String> = order
        .iter()
        .take(LISTED)
        .map(|number| reason(request, &hosts[*number], most[*number].1, lacking[*number]))
        .collect();
    if more > 0 {
        reasons.push(format!("and {more} more nodes"));
    }
    Refusal { short, reasons }
}

fn reason(request: &Request, host: &Host<'_>, limit: Limit, lacking: u32) -> String {
    let (name, mib) = (host.name, |bytes: u64| bytes >> 20);
    let each = request.memory_bytes.div_ceil(1 << 20);
    match (host.unfit, limit) {
        (Some(unfit), _) => format!("{name} {unfit}"),
        (None, Limit::Promised) => format!(
            "{name} memory {lacking} short ({each} MiB each; of {} MiB {} are promised{})",
            mib(host.memory_bytes),
            mib(host.load.promised_bytes()),
            match host.shared_bytes {
                0 => String::new(),
                shared => format!(", {} to be shared", mib(shared)),
            }
        ),
        (None, Limit::Memory) => format!(
            "{name} memory {lacking} short ({each} MiB each; {} MiB are free beyond what is kept back{})",
            mib(host.free_bytes().unwrap_or(0)),
            // A node reports 0 free memory also when it is under memory pressure.
            match host.room {
                Some(Room { memory_mib: 0, .. }) => ", or memory is short",
                _ => "",
            }
        ),
        (None, Limit::Disk) => format!(
            "{name} disk {lacking} short ({} MiB are free beyond what is kept back; {} MiB have to be brought)",
            mib(host.free_disk().unwrap_or(0)),
            mib(host.disk_bytes),
        ),
        (None, Limit::Devices) => format!(
            "{name} has no free devices for {lacking} (new VMs can wait with --device-wait)"
        ),
        (None, Limit::One) => format!("{name} takes one"),
    }
}
