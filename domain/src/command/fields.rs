//! Types of the commands' fields that are not part of the state's objects.

use crate::{
    ids::{NodeId, VmId},
    layout::layouts,
    model::{Ending, FailureCause, Labels, Millis, Phase, Schedule},
};

/// A change of a VM's snapshot schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScheduleChange {
    /// Stops taking snapshots.
    Stop,
    /// Takes snapshots by this schedule.
    Follow(Schedule),
}

/// A power action requested by a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerAction {
    /// Starts a VM that is stopped, has failed or waits for a restart.
    Start,
    /// Presses the guest's power button.
    Stop,
    /// Ends the process at once.
    ForceStop,
    /// Pauses a running VM.
    Pause,
    /// Resumes a paused VM.
    Resume,
    /// Ends the VM's process and boots it from its disk.
    Restart,
}

/// What is forked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForkSource {
    /// A VM. It is captured first.
    Vm(String),
    Snapshot {
        /// The snapshot's name or id.
        snapshot: String,
        /// The VM in `VM@SNAPSHOT`, if the user gave one. The snapshot must have been captured from it.
        vm: Option<String>,
    },
}

/// Where a fork's children are placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Placing {
    /// On the node of the forked VM or snapshot.
    WithSource,
    /// On this node.
    On(String),
    /// On nodes to which the least data must be transferred: first those that hold the source or share files with it.
    Near,
    /// Spread over all suitable nodes.
    Spread,
}

/// Restricts the nodes for a request's VMs. Checked only when the request is applied; not stored with the VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Constraints {
    /// Labels that a node must have. All are required.
    pub node_labels: Labels,
    /// VMs, by name, or VM labels, as `KEY=VALUE`, that a node must not have. If the new VMs themselves have such a
    /// label, each node takes at most one of them.
    pub apart_from: Vec<String>,
}

impl Constraints {
    /// True if there are no constraints.
    pub fn is_empty(&self) -> bool {
        self.node_labels.is_empty() && self.apart_from.is_empty()
    }
}

/// An online node, as the proposer knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    pub node: NodeId,
    /// Free resources at the node's last report. `None` if it has not reported any.
    pub room: Option<Room>,
}

/// Resources that a node has free for new work, without its reserve. In MiB to keep entries small: a command contains
/// one `Room` for each node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Room {
    /// Memory in MiB.
    pub memory_mib: u32,
    /// Space on the data directory's disk, in MiB.
    pub disk_mib: u32,
}

/// An owned object, by its name or id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObjectName {
    Image(String),
    Vm(String),
    Snapshot(String),
    Volume(String),
}

/// A VM's state as seen by its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmReport {
    pub vm: VmId,
    /// The boot that the report is about. Reports about older boots are ignored.
    pub boot: u64,
    /// The state.
    pub phase: Phase,
    /// Explains `phase` where needed; otherwise empty.
    pub reason: String,
    /// Only set with `Phase::Failed`.
    pub failure: Option<FailureCause>,
    /// The last end of the VM, if the node knows one.
    pub ending: Option<Ending>,
    /// Automatic restarts in this boot.
    pub restarts: u32,
    /// When the VM will be restarted. Only set with `Phase::Restarting`.
    pub next_start: Option<Millis>,
}

/// What a user can request both for a new VM and for forks: layers, devices and volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attach {
    /// Changes of the layers. A fork keeps those at other paths.
    pub mounts: Vec<MountRequest>,
    /// One word for each device. With `None`, a fork needs the same as its source.
    pub devices: Option<Vec<String>>,
    /// Whether the VM waits if the devices are not free.
    pub waits_for_devices: bool,
    pub volumes: VolumeRequests,
}

/// The volumes that a user requests for new VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeRequests {
    /// Each replaces an inherited mount of the same path or the same volume.
    pub mounts: Vec<VolumeRequest>,
    /// Whether forks inherit no volumes.
    pub drops_inherited: bool,
    /// Whether a fork may only read the volumes of its source.
    pub inherits_read_only: bool,
}

/// The volume that a user requests at one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeRequest {
    /// The path in the guest.
    pub path: String,
    /// Name or id. Empty to remove the inherited volume at this path.
    pub volume: String,
    pub is_read_only: bool,
}

/// The layers that a user requests at one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountRequest {
    /// The path in the guest.
    pub path: String,
    /// Names or ids of the layers, lowest first. Empty to remove the layers at this path.
    pub layers: Vec<String>,
    /// False if the guest adds a writable overlay.
    pub is_read_only: bool,
}

/// A change of how a VM is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServingChange {
    /// Makes a port public.
    Expose(u16),
    /// Requires a key for a port.
    Hide(u16),
    /// Sets the idle time after which the VM sleeps.
    SleepAfter(Option<Millis>),
    /// Lets a sandbox time out after this time.
    Timeout(Millis),
    /// Sets how long a paused sandbox is kept.
    Retention(Option<Millis>),
    /// Reports that the VM is in use, which renews a lifetime that depends on that.
    Used,
}

layouts! {
    enum ScheduleChange { 0: Stop, 1: Follow(schedule) }
    enum PowerAction { 0: Start, 1: Stop, 2: ForceStop, 3: Pause, 4: Resume, 5: Restart }
    enum ForkSource { 0: Vm(vm), 1: Snapshot { snapshot, vm } }
    enum Placing { 0: WithSource, 1: On(node), 2: Near, 3: Spread }
    struct Constraints { node_labels, apart_from }
    struct Candidate { node, room }
    struct Room { memory_mib, disk_mib }
    enum ObjectName { 0: Image(name), 1: Vm(name), 2: Snapshot(name), 3: Volume(name) in "volumes" }
    struct VmReport { vm, boot, phase, reason, ending, restarts, next_start; 1: failure in "vm-failures" }
    struct Attach { mounts, devices, waits_for_devices; 1: volumes in "volumes" }
    struct VolumeRequests { mounts, drops_inherited; 1: inherits_read_only in "checkpoints" }
    struct VolumeRequest { path, volume, is_read_only }
    struct MountRequest { path, layers, is_read_only }
    enum ServingChange {
        0: Expose(port), 1: Hide(port), 2: SleepAfter(time), 3: Timeout(time), 4: Retention(time),
        5: Used in "release-0.8",
    }
}
