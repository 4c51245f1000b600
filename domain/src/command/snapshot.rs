//! Commands for snapshots, forks and the other operations.

use std::sync::Arc;

use super::{
    fields::{Attach, Candidate, Constraints, ForkSource, Placing, ScheduleChange},
    image::ImportImage,
};
use crate::{
    egress::PolicyChange,
    ids::{NodeId, OperationId, SnapshotId, VmId},
    layout::layouts,
    model::{
        CaptureMode, CheckpointLimits, Checksums, ChildResult, Content, FailureCause, FileId,
        HistoryStep, Labels, Life, Millis, Note, RateSettings, Serving, Size, VmSpec,
    },
};

/// Starts to capture a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateSnapshot {
    pub operation: OperationId,
    pub vm: String,
    pub name: Option<String>,
    pub mode: CaptureMode,
    pub life: Life,
    /// How many nodes must hold the snapshot; 0 for no requirement.
    pub replicas: u32,
    pub candidates: Vec<Candidate>,
    pub expires_at: Millis,
    pub note: Note,
}

/// Records a snapshot whose files a node has taken from an archive. Nothing that comes from the archive is trusted.
/// Answered with `Response::Snapshot`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportSnapshot {
    /// The ids of the snapshot and of its lineage derive from this id. No operation is recorded.
    pub operation: OperationId,
    pub name: String,
    pub spec: VmSpec,
    pub member: Option<u32>,
    pub content: Content,
    /// The image and the application layers of `spec` that the owner does not have yet.
    pub images: Vec<ImportImage>,
    pub note: Note,
    pub history: Vec<HistoryStep>,
    pub node: NodeId,
}

/// Starts to set a VM to a snapshot. `to` is the snapshot and, if the user wrote `VM@SNAPSHOT`, the VM's name or
/// id. With `None`, a suspended VM is resumed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResetVm {
    pub operation: OperationId,
    pub vm: String,
    pub to: Option<(String, Option<String>)>,
    pub paused: bool,
    pub expires_at: Millis,
    /// The online nodes. A suspended VM may continue on any of them. With none, it continues on its own node.
    pub candidates: Vec<Candidate>,
    /// Whether the VM boots the snapshot's disk in place of loading its memory.
    pub boots_disk: bool,
    pub undo: Option<crate::model::Undo>,
}

/// Starts to capture a VM to disk and to end its process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SuspendVm {
    pub operation: OperationId,
    pub vm: String,
    pub mode: CaptureMode,
    pub expires_at: Millis,
    /// See [`crate::Sandbox::boots_on_resume`].
    pub boots_on_resume: bool,
    /// True if a node saves a protected VM, such as before the majority of the voters goes down. No quota applies, and the
    /// VM continues by itself.
    pub is_rescue: bool,
}

/// Starts to move a VM to `node`. Without `node`, the planner chooses among the online nodes in `candidates`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveVm {
    pub operation: OperationId,
    pub vm: String,
    pub node: Option<String>,
    pub candidates: Vec<Candidate>,
    pub expires_at: Millis,
}

/// Assigns a moved VM to its destination. `content` is set if the VM's process moves: it is the snapshot that the
/// destination loads. `disk` lists the disk layers of a VM that moves without a process and has run before. Refused
/// if the operation has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrive {
    pub operation: OperationId,
    pub node: NodeId,
    pub content: Option<Content>,
    pub disk: Option<Vec<FileId>>,
}

/// Starts a fork: adds the operation, the children and, if a VM is forked, the snapshot. With `by_guest`, the fork
/// was requested by the VM's own guest; it is refused if the children would exceed the family's `self_fork` limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fork {
    pub operation: OperationId,
    pub source: ForkSource,
    pub count: u32,
    pub name: Option<String>,
    pub mode: CaptureMode,
    pub paused: bool,
    pub labels: Labels,
    pub settings: Labels,
    pub by_guest: bool,
    /// Whether the request contained secrets.
    pub has_secrets: bool,
    /// See [`Vm::secrets`](crate::model::Vm::secrets).
    pub secrets: crate::model::SealedSecrets,
    pub attach: Attach,
    /// When the VM sleeps, and whether it is a sandbox.
    pub serving: Arc<Serving>,
    /// Changes the egress policy that the children inherit.
    pub egress: Option<PolicyChange>,
    /// Whether the children boot the snapshot's disk in place of loading its memory.
    pub boots_disk: bool,
    /// The children's processors and memory, where they differ from the source's.
    pub size: Size,
    /// The size of the children's disks; 0 for that of the source.
    pub disk_bytes: u64,
    /// Changes the rate limits that the children inherit.
    pub rates: RateSettings,
    /// See [`crate::State::resizes_template`].
    pub resizes_template: bool,
    /// Replaces the setting that the children inherit.
    pub checkpoints: Option<CheckpointLimits>,
    pub placing: Placing,
    /// How long the children are kept.
    pub life: Life,
    pub constraints: Constraints,
    pub candidates: Vec<Candidate>,
    pub expires_at: Millis,
}

/// Starts to fork a group `count` times, with one operation for each member. `operation` is the first; the ids of
/// the others are given by [`OperationId::part`]. Each operation creates `count` children, one for each copy of the
/// group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForkGroup {
    pub operation: OperationId,
    pub group: String,
    pub count: u32,
    /// Name of the copies. Without one, the copies are named after the group, with the next free numbers.
    pub name: Option<String>,
    pub mode: CaptureMode,
    /// How long the members of the copies are kept.
    pub life: Life,
    pub candidates: Vec<Candidate>,
    pub expires_at: Millis,
}

/// Reports that all members of a group were captured at the same instant, with the content for each operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupCaptured {
    pub captured: Vec<(OperationId, Content)>,
}

/// Reports results for the children of a group fork's operations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportGroup {
    pub results: Vec<(OperationId, Vec<(u32, ChildResult)>)>,
}

/// Deletes all members of a group. Running members are deleted only with `force`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteGroup {
    pub group: String,
    pub force: bool,
}

/// Reports that a capture is complete and the snapshot can be forked. Ends an operation of kind `Snapshot`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotReady {
    pub operation: OperationId,
    pub content: Content,
}

/// Reports results for an operation's children. The operation completes when all results are known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportChildren {
    pub operation: OperationId,
    pub results: Vec<(u32, ChildResult)>,
}

/// Fails an operation. Deletes its children that are not known to run, and its snapshot unless that is ready and
/// named. Does nothing if the operation has already ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailOperation {
    pub operation: OperationId,
    pub reason: String,
    pub cancelled: bool,
    pub cause: Option<FailureCause>,
}

/// Fails the open captures and children of a node that has been silent for too long. The rest of each fork
/// continues without them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloseParts {
    pub node: NodeId,
    pub reason: String,
}

/// Asks the node that carries out an operation to cancel it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CancelOperation {
    pub operation: String,
}

/// Names a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TagSnapshot {
    pub snapshot: String,
    pub name: String,
}

/// Sets how many forks of a snapshot are kept ready. `vm` is the VM's name or id if the user gave one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WarmSnapshot {
    pub snapshot: String,
    pub vm: Option<String>,
    pub count: u32,
}

/// Sets how many nodes must hold a snapshot. The copies are placed on nodes that hold the snapshot already and on
/// online nodes from `candidates`; refused if there are too few. `vm` is the VM's name or id if the user gave one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicateSnapshot {
    pub snapshot: String,
    pub vm: Option<String>,
    pub replicas: u32,
    pub candidates: Vec<Candidate>,
    /// Selects all nodes, also those that join later, in place of `replicas`.
    pub is_everywhere: bool,
}

/// Changes a VM's protection against the loss of its node. Fields that are `None` leave their setting unchanged.
/// Existing snapshots are kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProtectVm {
    pub vm: String,
    pub snapshots: Option<ScheduleChange>,
    /// Whether the VM is restored on another node if its node is lost.
    pub ha: Option<bool>,
    pub candidates: Vec<Candidate>,
}

/// Confirms that `vms` cannot keep running on `node` unnoticed: the node's watchdog guards those that run. After
/// that they may be restored elsewhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardVms {
    pub node: NodeId,
    pub vms: Vec<VmId>,
}

/// Restores the VMs of a lost node on other nodes, each from its newest snapshot that an online node holds. The
/// proposer must ensure that the VMs no longer run on the lost node; otherwise they would run twice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreVms {
    pub node: NodeId,
    /// Milliseconds since the node was last heard of.
    pub silent_for: Millis,
    pub candidates: Vec<Candidate>,
}

/// Starts a due scheduled snapshot; proposed by the VM's node. Refused if no snapshot is due, so that each one is
/// taken only once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakeScheduled {
    pub operation: OperationId,
    pub vm: VmId,
    pub node: NodeId,
    pub candidates: Vec<Candidate>,
    pub expires_at: Millis,
}

/// Chooses new nodes for snapshot copies whose nodes are in `lost`, which lists nodes that have been silent for too
/// long.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaceCopies {
    pub candidates: Vec<Candidate>,
    pub lost: Vec<NodeId>,
}

/// Deletes a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteSnapshot {
    pub snapshot: String,
}

/// Reports that a node lost its copy of a snapshot, for example because its host restarted or a file is damaged.
/// The snapshot stays listed, without this node, while other objects depend on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostSnapshot {
    pub snapshot: SnapshotId,
    pub node: NodeId,
    pub reason: String,
}

/// Reports that a node has fetched a snapshot's files to its disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldSnapshot {
    pub snapshot: SnapshotId,
    pub node: NodeId,
}

/// Reports that a node has written a snapshot's files to its disk, with the checksums of the files shared with
/// other snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecureSnapshot {
    pub snapshot: SnapshotId,
    pub node: NodeId,
    pub checksums: Checksums,
}

layouts! {
    struct CreateSnapshot { operation, vm, name, mode, life, replicas, candidates, expires_at; 1: note in "history" }
    struct ImportSnapshot { operation, name, spec, member, content, images, note, history, node }
    struct ResetVm {
        operation, vm, to, paused, expires_at;
        1: candidates in "resume-anywhere",
        2: boots_disk in "boot-disk",
        3: undo in "running-steps",
    }
    struct SuspendVm { operation, vm, mode, expires_at; 1: boots_on_resume in "boot-disk", 2: is_rescue in "release-0.8" }
    struct MoveVm { operation, vm, node, candidates, expires_at }
    struct Arrive { operation, node, content, disk }
    struct Fork {
        operation, source, count, name, mode, paused, labels, settings, by_guest, has_secrets, placing, life,
        constraints, candidates, expires_at;
        1: attach in base, 2: serving in base, 3: egress in "egress",
        4: boots_disk in "boot-disk", 5: size in "sizes", 6: disk_bytes in "sizes", 7: rates in "rates",
        8: resizes_template in "resizing-forks", 9: checkpoints in "checkpoints", 10: secrets in "release-0.8",
    }
    struct ForkGroup { operation, group, count, name, mode, life, candidates, expires_at }
    struct GroupCaptured { captured }
    struct ReportGroup { results }
    struct DeleteGroup { group, force }
    struct SnapshotReady { operation, content }
    struct ReportChildren { operation, results }
    struct FailOperation { operation, reason, cancelled; 1: cause in "failure-causes" }
    struct CloseParts { node, reason }
    struct CancelOperation { operation }
    struct TagSnapshot { snapshot, name }
    struct WarmSnapshot { snapshot, vm, count }
    struct ReplicateSnapshot { snapshot, vm, replicas, candidates; 1: is_everywhere in "disk-layers" }
    struct ProtectVm { vm, snapshots, ha, candidates }
    struct GuardVms { node, vms }
    struct RestoreVms { node, silent_for, candidates }
    struct TakeScheduled { operation, vm, node, candidates, expires_at }
    struct PlaceCopies { candidates, lost }
    struct DeleteSnapshot { snapshot }
    struct LostSnapshot { snapshot, node, reason }
    struct HoldSnapshot { snapshot, node }
    struct SecureSnapshot { snapshot, node, checksums }
}
