//! Commands for checkpoints.

use super::ObjectName;
use crate::{
    ids::{NodeId, OperationId, SnapshotId, VmId},
    layout::layouts,
    model::{CheckpointLimits, Millis, Step},
};

/// Turns checkpoints on or off: for a VM, or for later forks of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetCheckpoints {
    pub object: ObjectName,
    pub limits: CheckpointLimits,
}

/// Adds steps to a VM's history, and starts a checkpoint for the last one. If that is not possible, the step becomes a
/// gap. Safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordSteps {
    pub operation: OperationId,
    pub vm: VmId,
    /// Steps of another [boot](crate::Vm::boot) are ignored.
    pub boot: u64,
    pub steps: Vec<Step>,
    /// Why there must be no checkpoint. Also fails one that an earlier attempt has started.
    pub obstacle: Option<String>,
    pub expires_at: Millis,
}

/// Starts to capture the state that an undo is about to leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SaveBeforeUndo {
    pub operation: OperationId,
    pub vm: String,
    pub expires_at: Millis,
    /// The snapshot to which the undo returns. It is not thinned until then.
    pub target: Option<SnapshotId>,
}

/// Thins the checkpoints on a node until about `bytes` of its disk become free.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ThinCheckpoints {
    pub node: NodeId,
    pub bytes: u64,
}

layouts! {
    struct SetCheckpoints { object, limits }
    struct RecordSteps { operation, vm, boot, steps, obstacle, expires_at }
    struct SaveBeforeUndo { operation, vm, expires_at; 1: target in "yielding-checkpoints" }
    struct ThinCheckpoints { node, bytes }
}
