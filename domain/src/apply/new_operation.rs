//! Starts operations: checks their ids and adds them to the state. [`super::operation`] handles their progress and end.

use std::{collections::BTreeMap, sync::Arc};

use super::{fields::invalid, removal};
use crate::{
    features::RELEASE_0_8,
    ids::{DERIVED_IDS, NodeId, OperationId, SnapshotId, VmId},
    kind::ObjectKind,
    model::{
        CaptureMode, Millis, ObjectId, Operation, OperationKind, OperationPurpose, OperationState,
        State,
    },
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Refuses an operation if its id, or an id derived from it, was used before.
pub(super) fn check_id(state: &State, operation: OperationId, count: u32) -> Result<(), Rejection> {
    if !operation.0.is_multiple_of(DERIVED_IDS) {
        return Err(invalid(
            "operation",
            Problem::UnalignedOperationId { unit: DERIVED_IDS },
        ));
    }
    let children = operation.child(0)..operation.child(count);
    let buried = ObjectId::Vm(children.start)..ObjectId::Vm(children.end);
    let snapshot = operation.snapshot();
    if state.operations.contains_key(&operation)
        || state.snapshots.contains_key(&snapshot)
        || state.tombstones.contains_key(&ObjectId::Snapshot(snapshot))
        || state.vms.range(children).next().is_some()
        || state.tombstones.range(buried).next().is_some()
    {
        return Err(removal::id_taken(ObjectKind::Operation, operation));
    }
    Ok(())
}

/// Parameters of a new operation.
pub(super) struct NewOperation {
    pub(super) kind: OperationKind,
    pub(super) owner: String,
    pub(super) mode: CaptureMode,
    pub(super) count: u32,
    pub(super) paused: bool,
    /// Destination of a move.
    pub(super) to: Option<NodeId>,
    pub(super) expires_at: Millis,
    /// The first operation of a group fork.
    pub(super) group: Option<OperationId>,
}

impl NewOperation {
    /// A capture without children.
    pub(super) fn snapshot(owner: &str, mode: CaptureMode, expires_at: Millis) -> Self {
        Self {
            kind: OperationKind::Snapshot,
            owner: owner.to_owned(),
            mode,
            count: 0,
            paused: false,
            to: None,
            expires_at,
            group: None,
        }
    }
}

/// The objects that an operation works on, and their node.
pub(super) struct Target {
    /// The VM that is captured or reset.
    pub(super) vm: Option<VmId>,
    pub(super) snapshot: SnapshotId,
    pub(super) node: NodeId,
}

/// Adds an open operation. Its id must have passed [`check_id`].
pub(super) fn begin(
    state: &mut State,
    now: Millis,
    id: OperationId,
    target: Target,
    new: NewOperation,
) -> Outcome {
    let operation = Operation {
        id,
        owner: new.owner,
        kind: new.kind,
        state: OperationState::Open,
        vm: target.vm,
        snapshot: target.snapshot,
        mode: new.mode,
        count: new.count,
        paused: new.paused,
        results: BTreeMap::new(),
        node: target.node,
        created_at: now,
        to: new.to,
        expires_at: new.expires_at,
        ended_at: None,
        boots_disk: false,
        cancel_requested: false,
        tentative: None,
        group: new.group,
        undo: None,
        purpose: None,
    };
    if let Some(vm) = operation.vm {
        super::serving::renew(state, now, vm);
    }
    state.operations.insert(id, Arc::new(operation));
    Ok(Response::Operation(id))
}

/// Records what an operation is for.
pub(super) fn set_purpose(state: &mut State, id: OperationId, purpose: OperationPurpose) {
    if state.has_feature(RELEASE_0_8)
        && let Some(operation) = state.operations.get_mut(&id)
    {
        Arc::make_mut(operation).purpose = Some(purpose);
    }
}
