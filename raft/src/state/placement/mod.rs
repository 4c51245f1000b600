//! The planner: chooses nodes for all VMs of a request in one decision, or explains why there is not enough room.
//!
//! The planner does not read the state. `apply::placement` describes the nodes to it when a command creates VMs, and
//! the agent does the same to predict the nodes of a fork. Constraints always hold. Among the permitted placements, the
//! planner prefers, by [`Order`]:
//!
//! - [`Order::Spread`]: equal numbers of VMs in the zones, then on the nodes of a zone, then the least data to
//!   transfer, counted for each VM, then the lowest load.
//! - [`Order::Near`]: the least data to transfer, counted once for each node, then the lowest load.
//! - [`Order::Lightest`]: the lowest load, then the least data to transfer.
//!
//! The load of a placement is the highest load among the nodes that receive VMs.

mod balance;
mod near;
mod refusal;
mod spread;
#[cfg(test)]
mod tests;

pub use self::refusal::{Refusal, Unfit};
use super::{command::Room, ids::NodeId, loads::Load};

/// Load 1.0 in millionths: all memory of the node is promised.
const FULL: u128 = 1_000_000;
/// Virtual processors per real processor at load 1.0. A higher number is no reason to refuse, since most virtual
/// processors are idle.
const CPUS_EACH: u128 = 8;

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
    pub unfit: Option<Unfit<'a>>,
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
enum Limit {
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
    fn free_bytes(&self) -> Option<u64> {
        let said = u64::from(self.room?.memory_mib) << 20;
        let said = said.min(self.memory_bytes);
        Some(said.saturating_sub(self.load.unseen_bytes))
    }

    /// Free disk space in bytes.
    fn free_disk(&self) -> Option<u64> {
        self.room.map(|room| u64::from(room.disk_mib) << 20)
    }

    /// The number of the request's VMs that fit on the node, and what limits it. Ignores `unfit`.
    fn most(&self, request: &Request) -> (u32, Limit) {
        let of = |room: u64, each: u64| room.checked_div(each).unwrap_or(u64::MAX);
        let beyond = self
            .memory_bytes
            .checked_sub(self.load.promised_bytes().saturating_add(self.shared_bytes));
        let mut most = (
            of(beyond.unwrap_or(0), request.memory_bytes),
            Limit::Promised,
        );
        if let Some(free) = self.free_bytes() {
            most = least(most, (of(free, request.memory_bytes), Limit::Memory));
        }
        if let Some(free) = self.free_disk() {
            let beyond = free.checked_sub(self.disk_bytes);
            let fit = beyond.map_or(0, |beyond| of(beyond, request.disk_bytes));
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
    fn load_with(&self, request: &Request, count: u32) -> u64 {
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
}

fn least(one: (u64, Limit), other: (u64, Limit)) -> (u64, Limit) {
    if other.0 < one.0 { other } else { one }
}

/// A node that can take VMs of a request.
#[derive(Debug, Clone, Copy)]
struct Taker<'a> {
    host: &'a Host<'a>,
    /// How many VMs fit; at least one.
    most: u32,
}

/// Chooses a node for each VM of the request. Refuses if they do not all fit.
pub fn places(request: &Request, hosts: &[Host<'_>]) -> Result<Vec<NodeId>, Refusal> {
    let takers = hosts.iter().filter(|host| host.unfit.is_none());
    let takers = takers.map(|host| Taker {
        host,
        most: host.most(request).0,
    });
    let takers: Vec<Taker<'_>> = takers.filter(|taker| taker.most > 0).collect();
    let room: u64 = takers.iter().map(|taker| u64::from(taker.most)).sum();
    if room < u64::from(request.count) {
        return Err(refusal::refusal(request, hosts));
    }
    Ok(match request.order {
        Order::Lightest => balance::balance(request, &takers),
        Order::Near => balance::balance(request, &near::nearest(request, &takers)),
        Order::Spread => spread::spread(request, &takers),
    })
}
