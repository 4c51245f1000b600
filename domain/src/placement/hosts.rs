//! The planner's input: a request, and the hosts that could take it.

use crate::{
    CpuFeatures, command::Room, ids::NodeId, loads::Load, model::Accelerator, problem::Problem,
};

/// Load 1.0 in millionths: all memory of the node is promised.
pub(super) const FULL: u128 = 1_000_000;

/// Virtual processors per real processor at load 1.0. A higher number is no reason to refuse, since most virtual
/// processors are idle.
pub(super) const CPUS_EACH: u128 = 8;
/// The load that an endless transfer counts as. No node is preferred to one whose load is lower by this much.
const MAX_TRANSFER_LOAD: u128 = FULL / 4;
/// Size of the transfer that counts as half of that, in bytes.
const HALF_WEIGHT_BYTES: u128 = 256 << 20;

/// Which nodes are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// The nodes with the lowest load.
    Lightest,
    /// The nodes that need the least data transferred.
    Near,
    /// All nodes evenly.
    Spread,
}

/// A number of identical VMs to place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// Number of VMs.
    pub count: u32,
    /// Which nodes are preferred.
    pub order: Order,
    /// Private memory of each VM in bytes.
    pub memory_bytes: u64,
    /// Virtual processors of each VM.
    pub cpus: u32,
    /// Initial disk space of each VM in bytes.
    pub disk_bytes: u64,
    /// Whether a node may take at most one of the VMs.
    pub one_each: bool,
    /// Whether data to transfer counts as load: see [`Host::cost_with`].
    pub weighs_transfer: bool,
}

/// A node as the planner sees it for one request.
#[derive(Debug, Clone)]
pub struct Host<'a> {
    /// The node's number.
    pub node: NodeId,
    /// The node's name.
    pub name: &'a str,
    /// The node's zone. Nodes without a zone count as one zone.
    pub zone: &'a str,
    /// Why the node cannot take any VM of the request, regardless of room.
    pub ineligible: Option<Ineligible<'a>>,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    /// Number of processors.
    pub cpus: u32,
    /// Resources taken by the node's VMs.
    pub load: Load,
    /// Number of VMs on the node.
    pub vms: usize,
    /// Free resources as last reported by the node. `None` if it has not reported any.
    pub room: Option<Room>,
    /// Memory that the request's VMs share on this node, in bytes. Needed once, with the first VM.
    pub shared_bytes: u64,
    /// Estimated data that must be transferred to the node before the first VM can start, in bytes.
    pub moves_bytes: u64,
    /// The part of `moves_bytes` that is known exactly. It needs this much disk space.
    pub disk_bytes: u64,
    /// For how many VMs the node has devices. `None` if the VMs need none.
    pub devices_for: Option<u32>,
}

/// What limits the number of VMs on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    /// Memory promised to VMs, which they may use eventually.
    Promised,
    /// Memory that is free now.
    Memory,
    Disk,
    Devices,
    /// At most one VM of the request per node.
    One,
}

impl Host<'_> {
    /// Free memory in bytes, minus the memory of VMs that the node's report may not include yet. A report above the
    /// node's total memory is capped.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        let reported = u64::from(self.room?.memory_mib) << 20;
        let reported = reported.min(self.memory_bytes);
        Some(reported.saturating_sub(self.load.unseen_bytes))
    }

    /// Free disk space in bytes.
    pub(super) fn free_disk(&self) -> Option<u64> {
        self.room.map(|room| u64::from(room.disk_mib) << 20)
    }

    /// The number of the request's VMs that fit on the node, and what limits it. Ignores `ineligible`.
    pub(super) fn most(&self, request: &Request) -> (u32, Limit) {
        let beyond = self
            .memory_bytes
            .checked_sub(self.load.promised_bytes().saturating_add(self.shared_bytes));
        let mut most = (
            times_fitting(beyond.unwrap_or(0), request.memory_bytes),
            Limit::Promised,
        );
        if let Some(free) = self.free_bytes() {
            most = least(
                most,
                (times_fitting(free, request.memory_bytes), Limit::Memory),
            );
        }
        if let Some(free) = self.free_disk() {
            let beyond = free.checked_sub(self.disk_bytes);
            let fit = beyond.map_or(0, |beyond| times_fitting(beyond, request.disk_bytes));
            most = least(most, (fit, Limit::Disk));
        }
        if let Some(vms) = self.devices_for {
            most = least(most, (vms.into(), Limit::Devices));
        }
        if request.one_each {
            most = least(most, (1, Limit::One));
        }
        let (most, limit) = most;
        (most.min(u64::from(request.count)) as u32, limit)
    }

    /// The node's load with `count` VMs of the request, in millionths: the larger of its memory load and its processor
    /// load.
    pub(super) fn load_with(&self, request: &Request, count: u32) -> u64 {
        let first = if count > 0 { self.shared_bytes } else { 0 };
        let count = u128::from(count);
        let memory = u128::from(self.load.promised_bytes())
            + u128::from(first)
            + count * u128::from(request.memory_bytes);
        let cpus = u128::from(self.load.cpus) + count * u128::from(request.cpus);
        let memory = memory * FULL / u128::from(self.memory_bytes.max(1));
        let cpus = cpus * FULL / (u128::from(self.cpus.max(1)) * CPUS_EACH);
        u64::try_from(memory.max(cpus)).unwrap_or(u64::MAX)
    }

    /// Like [`Self::load_with`], with the weight of the transfer. VMs thus go to the nodes that have their files until
    /// these are busier than others. The weight grows ever more slowly, because a guest waits only for what it reads.
    pub(super) fn cost_with(&self, request: &Request, count: u32) -> u64 {
        let load = self.load_with(request, count);
        if !request.weighs_transfer {
            return load;
        }

        let bytes = u128::from(self.moves_bytes);
        let weight = MAX_TRANSFER_LOAD * bytes / (bytes + HALF_WEIGHT_BYTES);
        load.saturating_add(weight as u64)
    }
}

/// How many times `each` fits into `room`; unlimited if `each` is 0.
fn times_fitting(room: u64, each: u64) -> u64 {
    room.checked_div(each).unwrap_or(u64::MAX)
}

pub(super) fn least(one: (u64, Limit), other: (u64, Limit)) -> (u64, Limit) {
    if other.0 < one.0 { other } else { one }
}

/// A node that can take VMs of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct EligibleHost<'a> {
    pub(super) host: &'a Host<'a>,
    /// How many VMs fit; at least one.
    pub(super) most: u32,
}

/// Why a node cannot take any VM of a request, regardless of room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ineligible<'a> {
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
    /// The node's kernel offers no nested virtualization.
    NoNested,
    /// The node has no KVM, and the request does not ask for emulation.
    Emulates,
    /// The node has KVM, but the snapshot needs emulation, which the request does not ask for.
    EmulatedMemory,
    /// The node would emulate a VM whose owner must not use emulation.
    EmulationForbidden,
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
    /// The node's processor lacks features of the guest.
    LacksCpuFeatures {
        needed: &'a CpuFeatures,
        offered: &'a CpuFeatures,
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

impl Ineligible<'_> {
    pub(super) fn problem(self, node: String) -> Problem {
        match self {
            Self::Offline => Problem::NodeOffline { node },
            Self::Cordoned => Problem::NodeCordoned { node },
            Self::Unreported => Problem::NodeUnreported { node },
            Self::NoDevices => Problem::NodeWithoutDevices { node },
            Self::NoQemu => Problem::NodeWithoutQemu { node },
            Self::Lacks(Accelerator::Auto) => Problem::NodeWithoutAccelerator { node },
            Self::Lacks(Accelerator::Kvm) => Problem::NodeWithoutKvm { node },
            Self::Lacks(Accelerator::Tcg) => Problem::NodeWithoutTcg { node },
            Self::NoNested => Problem::NodeWithoutNested { node },
            Self::Emulates => Problem::NodeEmulates { node },
            Self::EmulatedMemory => Problem::NodeWouldEmulateMemory { node },
            Self::EmulationForbidden => Problem::NodeEmulationForbidden { node },
            Self::OtherQemu { has, wanted } => Problem::NodeHasOtherQemu {
                node,
                has: has.to_owned(),
                wanted: wanted.to_owned(),
            },
            Self::OtherProcessor { has, wanted } => Problem::NodeHasOtherProcessor {
                node,
                has: has.to_owned(),
                wanted: wanted.to_owned(),
            },
            Self::LacksCpuFeatures { needed, offered } => Problem::NodeLacksCpuFeatures {
                node,
                features: needed.describe_missing(offered),
            },
            Self::Unlabelled { key, value } => Problem::NodeWithoutLabel {
                node,
                key: key.to_owned(),
                value: value.to_owned(),
            },
            Self::Has(what) if what.contains('=') => Problem::NodeHasLabelledVm {
                node,
                label: what.to_owned(),
            },
            Self::Has(what) => Problem::NodeHasVm {
                node,
                vm: what.to_owned(),
            },
        }
    }
}
