//! Operations: long-running work on VMs and snapshots.

use std::collections::{BTreeMap, BTreeSet};

use super::{CaptureMode, Millis};
use crate::{
    ids::{NodeId, OperationId, SnapshotId, VmId},
    layout::layouts,
};

/// What an operation does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    /// Captures a VM.
    Snapshot,
    /// Forks a VM or a snapshot.
    Fork,
    /// Sets a VM to a snapshot's state, or resumes a suspended VM. Has one result, for the VM.
    Reset,
    /// Captures a VM to disk and ends its process. Has one result, for the VM.
    Suspend,
    /// Moves a VM to another node. Has one result, for the VM.
    Move,
}

/// An operation's state. Once ended, an operation never changes its state again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperationState {
    /// In progress.
    Open,
    /// Done. Individual children may have failed.
    Complete,
    /// Failed. Everything that it created was removed.
    Failed {
        reason: String,
        /// True if the operation was cancelled.
        cancelled: bool,
        cause: Option<FailureCause>,
    },
}

/// The kind of a failure, which tells a client whether another attempt can help. A failure has none if the state machine
/// itself has decided it, or if an older release has stored it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// Another attempt may succeed.
    Other,
    /// The host has too little free memory at present.
    NoMemory,
    /// The host has too little free disk space at present.
    NoDisk,
    /// The host cannot run this VM, or load this snapshot.
    HostIncompatible,
    /// The guest cannot work as requested on any host: with this size, with these mounts, or from this disk.
    GuestIncompatible,
    /// The guest did not come up in any attempt. Only a VM has this cause, and no operation.
    BootTimeout,
    /// The node has more requests than it can serve in time.
    Overloaded,
}

/// A long-running piece of work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    pub id: OperationId,
    /// The owner of the operation and of everything that it creates.
    pub owner: String,
    /// What the operation does.
    pub kind: OperationKind,
    /// The current state.
    pub state: OperationState,
    /// The VM that is captured, reset or moved. `None` when a snapshot is forked.
    pub vm: Option<VmId>,
    /// The snapshot that is created, forked or reset to.
    pub snapshot: SnapshotId,
    /// How to capture the VM.
    pub mode: CaptureMode,
    /// Number of results. For a fork, one per child: the children's ids are [`OperationId::child`] of 0 to `count - 1`.
    /// For a reset, suspend or move, one for the VM.
    pub count: u32,
    /// Whether a reset leaves the VM paused.
    pub paused: bool,
    /// Known results by their number.
    pub results: BTreeMap<u32, ChildResult>,
    /// The node that carries out the operation. For a move, the VM's current node: first the source, then the
    /// destination.
    pub node: NodeId,
    /// The destination of a move.
    pub to: Option<NodeId>,
    /// When the operation was requested.
    pub created_at: Millis,
    /// Deadline. A node that has not started the operation by then, or was interrupted in it, gives it up.
    pub expires_at: Millis,
    /// When the operation ended.
    pub ended_at: Option<Millis>,
    /// Whether a user requested cancellation.
    pub cancel_requested: bool,
    /// Id of the first operation of a group fork, which has one operation for each member. These operations start,
    /// capture and end together. `None` for other operations.
    pub group: Option<OperationId>,
    /// Set while the node of a resume must not start the guest, because another node can still take over. Contains the
    /// nodes that have failed at it.
    pub tentative: Option<BTreeSet<NodeId>>,
    /// Whether a fork or a reset boots the snapshot's disk in place of loading its memory.
    pub boots_disk: bool,
    /// Set for the reset of an undo or a redo.
    pub undo: Option<super::Undo>,
    /// Only for display.
    pub purpose: Option<OperationPurpose>,
}

/// What a reset or a fork is for, if its user has asked for something else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationPurpose {
    /// The reset continues a suspended VM.
    Resume,
    /// The fork is temporary, and is only read.
    Diff,
    /// The fork is temporary, and runs a test.
    Test,
}

impl Operation {
    /// True for an open resume that its node has not [claimed](crate::ClaimResume) yet.
    pub fn is_tentative(&self) -> bool {
        self.state == OperationState::Open && self.tentative.is_some()
    }

    /// True once a moved VM lives on the destination. The move can no longer be cancelled then.
    pub fn has_arrived(&self) -> bool {
        self.kind == OperationKind::Move && self.to == Some(self.node)
    }
}

/// The result for one child, or for a VM that was reset, suspended or moved.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChildResult {
    /// Microseconds from the start of the operation on its node until `cont` returned. For a move, how long the VM
    /// was paused, counted from `stop` on the source node; 0 if it was not, or if the duration is unknown.
    pub running_us: u64,
    /// Microseconds from the same start until the guest finished its setup steps; 0 while unknown.
    pub ready_us: u64,
    /// Why the child failed; empty on success.
    pub error: String,
    pub cause: Option<FailureCause>,
    /// True if a failed reset or move had already ended the VM's old process. The VM must be started again.
    pub lost_process: bool,
    /// Setup steps that failed, each with its reason.
    pub failed_steps: Vec<String>,
}

impl ChildResult {
    /// The cause that the result's VM gets.
    pub(crate) fn vm_failure(
        &self,
        features: &crate::features::FeatureSet,
    ) -> Option<FailureCause> {
        self.cause
            .filter(|_| features.contains(crate::features::VM_FAILURES))
    }
}

layouts! {
    enum OperationKind { 0: Snapshot, 1: Fork, 2: Reset, 3: Suspend, 4: Move }
    enum OperationPurpose { 0: Resume, 1: Diff, 2: Test }
    enum OperationState { 0: Open, 1: Complete, 2: Failed { reason, cancelled; 1: cause in "failure-causes" } }
    enum FailureCause {
        0: Other, 1: NoMemory, 2: NoDisk, 3: HostIncompatible, 4: GuestIncompatible, 5: BootTimeout in "vm-failures",
        6: Overloaded in "release-0.8",
    }
    struct Operation {
        id, owner, kind, state, vm, snapshot, mode, count, paused, results, node, to, created_at, expires_at, ended_at,
        cancel_requested, group;
        1: tentative in "resume-anywhere",
        2: boots_disk in "boot-disk",
        3: undo in "running-steps",
        4: purpose in "release-0.8",
    }
    struct ChildResult { running_us, ready_us, error, lost_process, failed_steps; 1: cause in "failure-causes" }
}
