//! The comparison of a restored state with its hosts. `apply::review` explains the steps.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    ids::{NodeId, SnapshotId, VmId, VolumeId},
    layout::layouts,
};

/// What a restored state still doubts. Entries may outlive their objects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Review {
    /// When a backup was last restored. `None` after a mere recovery.
    pub restored_at: Option<crate::Millis>,
    /// Numbers that nodes may have got in the forgotten period. They do not count as removed.
    pub skipped_nodes: BTreeSet<NodeId>,
    /// Nodes that have not reported what they have.
    pub unreported: BTreeSet<NodeId>,
    /// VMs that nothing may start, stop or move, because a node may have a newer state of them.
    pub unconfirmed: BTreeMap<VmId, Unconfirmed>,
    /// VMs whose newest state is unknown, each with its boot. The next start settles it.
    pub gaps: BTreeMap<VmId, (u64, VmGap)>,
    /// Second copies of VMs that are not known to be obsolete.
    pub duplicates: BTreeSet<(VmId, NodeId)>,
    /// The VMs and volumes that a node has and the state lacks. They keep the node from being removed without force.
    pub unknown: BTreeSet<(NodeId, Unknown)>,
    /// VMs that do not expire until a user sets their lifetime again.
    pub kept_vms: BTreeSet<VmId>,
    /// Likewise for snapshots.
    pub kept_snapshots: BTreeSet<SnapshotId>,
}

/// Something that was created after the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unknown {
    Vm(VmId),
    Volume(VolumeId),
}

/// A VM as the backup had it, and the newest report of it so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unconfirmed {
    pub boot: u64,
    pub was_suspended: bool,
    pub logged: Logged,
    pub newest: Option<(NodeId, FoundVm)>,
}

/// What the restoring node's own log knew of a VM. This matters for a VM without a process: after a move or an eviction, no
/// host has a record of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Logged {
    /// There was no readable log.
    Unknown,
    Unchanged,
    /// The VM has run, moved its disk or been deleted since the backup.
    Changed,
}

/// Why the cluster cannot continue a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmGap {
    /// No node has reported the VM.
    Missing,
    /// The VM was suspended into a snapshot that the state lacks.
    SuspendedSince,
    /// The backup has the VM's suspension, but nothing shows whether that is the latest one.
    Unverified,
    /// The guest has other application layers than the state. A new process would get the state's, under its mounts.
    OtherLayers,
}

/// What a host has of a VM. Of two hosts, the one with the greater value has the newer state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FoundVm {
    pub boot: u64,
    pub condition: FoundCondition,
    pub hardware: FoundHardware,
}

/// The virtual hardware of a [`FoundVm`] in its last boot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FoundHardware {
    pub cpus: u32,
    pub memory_bytes: u64,
    /// True if the CPUs and the memory are maxima, which the guest may not use fully.
    pub has_maxima: bool,
    /// 0 if the VM has no disk of its own.
    pub disk_bytes: u64,
    /// True if its process has other application layers than the state names.
    pub has_other_layers: bool,
}

/// The condition of a [`FoundVm`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FoundCondition {
    /// The guest was paused for a move or a suspension, and still has its process.
    Held,
    /// That process has ended.
    Suspended,
    /// The process has ended without a request.
    Ended,
    Stopped,
    /// The process does not answer, as when its watchdog has stopped it.
    Frozen,
    Paused,
    Running,
}

impl FoundVm {
    /// True if the VM cannot have continued on another host.
    pub fn is_live(self) -> bool {
        self.condition >= FoundCondition::Paused
    }
}

layouts! {
    struct Review { restored_at, skipped_nodes, unreported, unconfirmed, gaps, duplicates, unknown, kept_vms, kept_snapshots }
    struct Unconfirmed { boot, was_suspended, logged, newest }
    enum Unknown { 0: Vm(id), 1: Volume(id) }
    enum Logged { 0: Unknown, 1: Unchanged, 2: Changed }
    enum VmGap { 0: Missing, 1: SuspendedSince, 2: Unverified, 3: OtherLayers }
    struct FoundVm { boot, condition, hardware }
    struct FoundHardware { cpus, memory_bytes, has_maxima, disk_bytes, has_other_layers }
    enum FoundCondition { 0: Held, 1: Suspended, 2: Ended, 3: Stopped, 4: Frozen, 5: Paused, 6: Running }
}
