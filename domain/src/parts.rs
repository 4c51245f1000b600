//! Divides the work of an operation among nodes. A fork's children may be on several nodes.

use crate::{
    features::REASSIGNMENT,
    ids::{NodeId, OperationId},
    model::{Operation, OperationKind, OperationState, State},
};

impl State {
    /// The node that reports the result of a fork's child: the child's own node or, if the child was deleted, the
    /// operation's node.
    pub fn node_of_child(&self, operation: &Operation, number: u32) -> NodeId {
        let child = self.vms.get(&operation.id.child(number));
        child.map_or(operation.node, |child| child.node)
    }

    /// True if `node` still has work in an open operation: the capture, or a child without a result.
    pub fn has_part(&self, operation: &Operation, node: NodeId) -> bool {
        match operation.kind {
            OperationKind::Fork => {}
            // Source and destination both have work until the VM has arrived. After that `operation.node` is the
            // destination.
            OperationKind::Move if !operation.has_arrived() => {
                return operation.node == node || operation.to == Some(node);
            }
            OperationKind::Move
            | OperationKind::Snapshot
            | OperationKind::Reset
            | OperationKind::Suspend => {
                return operation.node == node;
            }
        }
        self.is_to_capture(operation, node) || self.open_children(operation, node).next().is_some()
    }

    /// True if `node` has yet to capture the operation's VM.
    pub(super) fn is_to_capture(&self, operation: &Operation, node: NodeId) -> bool {
        let snapshot = self.snapshots.get(&operation.snapshot);
        operation.node == node
            && operation.vm.is_some()
            && snapshot.is_none_or(|snapshot| snapshot.content.is_none())
    }

    /// Numbers of the children without a result that `node` must report.
    pub(super) fn open_children<'a>(
        &'a self,
        operation: &'a Operation,
        node: NodeId,
    ) -> impl Iterator<Item = u32> + 'a {
        (0..operation.count)
            .filter(|number| !operation.results.contains_key(number))
            .filter(move |number| self.node_of_child(operation, *number) == node)
    }

    /// Open operations that wait for `node`, and can end without it.
    pub fn parts_of(&self, node: NodeId) -> Vec<OperationId> {
        self.operations
            .values()
            .filter(|operation| operation.state == OperationState::Open)
            .filter(|operation| self.can_end_without(operation, node))
            .filter(|operation| self.has_part(operation, node))
            .map(|operation| operation.id)
            .collect()
    }

    /// False if `node` may have passed the turning point of an operation, so that only it knows the state of the VM.
    fn can_end_without(&self, operation: &Operation, node: NodeId) -> bool {
        match operation.kind {
            OperationKind::Snapshot | OperationKind::Fork => true,
            _ if !self.has_feature(REASSIGNMENT) => false,
            OperationKind::Move => !operation.has_arrived(),
            OperationKind::Suspend => self.is_to_capture(operation, node),
            OperationKind::Reset => false,
        }
    }
}
