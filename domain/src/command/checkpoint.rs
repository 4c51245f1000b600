//! Commands for checkpoints.

use super::ObjectName;
use crate::{
    ids::{NodeId, OperationId, SnapshotId, StepId, VmId},
    layout::layouts,
    model::{CheckpointLimits, Millis, RunningStep, Step},
};

/// Turns checkpoints on or off: for a VM, or for later forks of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetCheckpoints {
    pub object: ObjectName,
    pub limits: CheckpointLimits,
}

/// Announces a step before the guest gets its request. Safe to repeat while the step runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeginStep {
    pub vm: VmId,
    pub step: RunningStep,
}

/// How a step has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepEnd {
    /// The step is running in the state. Several nodes may report its end, and the first report counts.
    Announced {
        id: StepId,
        exit_code: Option<i32>,
        ended_at: Millis,
    },
    /// The step had no duration, or its announcement may have failed. `marked_by` are the steps whose program has marked it.
    Unannounced {
        id: StepId,
        step: Step,
        marked_by: Vec<StepId>,
    },
    /// The request has not reached the guest.
    Withdrawn { id: StepId },
}

/// Adds steps to a VM's history, and starts a checkpoint for the last one. If that is not possible, the step becomes a
/// gap. Safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordSteps {
    pub operation: OperationId,
    pub vm: VmId,
    /// Steps of another [boot](crate::Vm::boot) are ignored.
    pub boot: u64,
    /// Only in logs from before [`crate::features::RUNNING_STEPS`].
    pub steps: Vec<Step>,
    pub ends: Vec<StepEnd>,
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
    struct BeginStep { vm, step }
    enum StepEnd {
        0: Announced { id, exit_code, ended_at }, 1: Unannounced { id, step, marked_by }, 2: Withdrawn { id },
    }
    struct RecordSteps { operation, vm, boot, steps, obstacle, expires_at; 1: ends in "running-steps" }
    struct SaveBeforeUndo { operation, vm, expires_at; 1: target in "yielding-checkpoints" }
    struct ThinCheckpoints { node, bytes }
}
