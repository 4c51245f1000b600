//! Resources that VMs take from each node. Updated with every change of a VM, so that the planner can read them quickly
//! for any number of VMs.

use std::collections::BTreeMap;

use crate::{
    ids::{NodeId, VmId},
    model::{Phase, Vm},
    shared_map::SharedMap,
};

/// Resources taken by a node's VMs that have, or should have, a process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Sum of the VMs' private memory in bytes.
    pub own_bytes: u64,
    /// Memory shared by forks, in bytes. Counted once for each lineage that has no booted VM on the node.
    pub shared_bytes: u64,
    /// The part of `own_bytes` that belongs to VMs without a report. The node's own figures may not include them yet.
    pub unseen_bytes: u64,
    /// Virtual processors.
    pub cpus: u64,
}

impl Load {
    /// Total memory promised to the VMs, in bytes.
    pub fn promised_bytes(&self) -> u64 {
        self.own_bytes.saturating_add(self.shared_bytes)
    }
}

/// Identifies the VMs of one lineage and memory size on a node: node, lineage, memory in bytes.
type Line = (NodeId, VmId, u64);

/// VMs of a `Line`: with private memory (`whole`), and sharing a base (`forks`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Members {
    whole: u32,
    forks: u32,
}

impl Members {
    /// Shared memory of the line in bytes. Zero if a booted VM is among the members: its private memory already covers
    /// the base.
    fn shared(self, memory_bytes: u64) -> u64 {
        match self {
            Self {
                whole: 0,
                forks: 1..,
            } => memory_bytes,
            _ => 0,
        }
    }

    fn is_none(self) -> bool {
        self == Self::default()
    }
}

/// Contribution of one VM to its node's load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Part {
    line: Line,
    own_bytes: u64,
    is_unseen: bool,
    cpus: u64,
}

impl Part {
    /// Contribution of `vm`. `None` if it should have no process, or if its process has ended and is not restarted.
    pub(super) fn of(vm: &Vm) -> Option<Self> {
        let is_known = vm.reported_boot >= vm.boot;
        let has_ended = is_known && matches!(vm.phase, Phase::Failed | Phase::Stopped);
        let takes = vm.counts_as_running() && (vm.is_going_back || !has_ended);
        takes.then_some(Self {
            line: (vm.node, vm.lineage, vm.spec.memory_bytes),
            own_bytes: vm.own_bytes,
            is_unseen: !is_known,
            cpus: u64::from(vm.spec.cpus),
        })
    }

    fn unseen_bytes(self) -> u64 {
        if self.is_unseen { self.own_bytes } else { 0 }
    }

    fn members(self) -> Members {
        let (_, _, memory_bytes) = self.line;
        let is_whole = self.own_bytes >= memory_bytes;
        Members {
            whole: is_whole.into(),
            forks: (!is_whole).into(),
        }
    }
}

/// Loads of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Loads {
    /// Only nodes with a load.
    nodes: BTreeMap<NodeId, Load>,
    lines: SharedMap<Line, Members>,
}

impl Loads {
    /// Load of a node.
    pub(super) fn of(&self, node: NodeId) -> Load {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// True if a lineage has VMs with this memory size on the node.
    pub(super) fn has(&self, node: NodeId, lineage: VmId, memory_bytes: u64) -> bool {
        self.lines.contains_key(&(node, lineage, memory_bytes))
    }

    /// Updates the loads after a change of a VM. `before` is `None` for a new VM, `after` for a deleted one.
    pub(super) fn change(&mut self, before: Option<Part>, after: Option<Part>) {
        if before == after {
            return;
        }
        if let Some(part) = before {
            self.less(part);
        }
        if let Some(part) = after {
            self.more(part);
        }
    }

    fn more(&mut self, part: Part) {
        let (node, _, memory_bytes) = part.line;
        let one = part.members();
        let was = self.lines.get(&part.line).copied().unwrap_or_default();
        let is = Members {
            whole: was.whole + one.whole,
            forks: was.forks + one.forks,
        };
        self.lines.insert(part.line, is);
        let load = self.nodes.entry(node).or_default();
        load.own_bytes = load.own_bytes.saturating_add(part.own_bytes);
        load.unseen_bytes = load.unseen_bytes.saturating_add(part.unseen_bytes());
        load.cpus = load.cpus.saturating_add(part.cpus);
        load.shared_bytes = load
            .shared_bytes
            .saturating_sub(was.shared(memory_bytes))
            .saturating_add(is.shared(memory_bytes));
    }

    fn less(&mut self, part: Part) {
        let (node, _, memory_bytes) = part.line;
        let removed = part.members();
        let before = self.lines.get(&part.line).copied().unwrap_or_default();
        let after = Members {
            whole: before.whole.saturating_sub(removed.whole),
            forks: before.forks.saturating_sub(removed.forks),
        };
        if after.is_none() {
            self.lines.remove(&part.line);
        } else {
            self.lines.insert(part.line, after);
        }

        let Some(load) = self.nodes.get_mut(&node) else {
            return;
        };
        load.own_bytes = load.own_bytes.saturating_sub(part.own_bytes);
        load.unseen_bytes = load.unseen_bytes.saturating_sub(part.unseen_bytes());
        load.cpus = load.cpus.saturating_sub(part.cpus);
        load.shared_bytes = load
            .shared_bytes
            .saturating_sub(before.shared(memory_bytes))
            .saturating_add(after.shared(memory_bytes));
        if *load == Load::default() {
            self.nodes.remove(&node);
        }
    }
}
