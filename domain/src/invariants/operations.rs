//! Invariants of operations.

use std::collections::BTreeMap;

use super::rule::{Violation, require};
use crate::{
    KEPT_OPERATIONS, MAX_MEMBERS,
    ids::DERIVED_IDS,
    model::{Operation, OperationKind, OperationState, State},
};

pub(super) fn operations(state: &State) -> Result<(), Violation> {
    let mut ended = 0;
    for (id, operation) in &state.operations {
        require(*id == operation.id, id, "an operation's key is its id")?;
        require(
            id.0 % DERIVED_IDS == 0,
            id,
            "operation ids leave room for derived ids",
        )?;

        let open = operation.state == OperationState::Open;
        require(
            state.nodes.contains_key(&operation.node)
                || (!open && operation.node < state.next_node),
            id,
            "an operation's node exists, or the operation has ended and the node was removed",
        )?;
        check_children(operation)?;
        check_move(state, operation)?;
        check_resume(state, operation)?;

        require(
            open == operation.ended_at.is_none(),
            id,
            "operations have an end time exactly when they have ended",
        )?;
        if open {
            let made = operation.vm.is_some() && operation.kind != OperationKind::Reset;
            let exists = !made || state.snapshots.contains_key(&operation.snapshot);
            require(exists, id, "the snapshot of an open operation exists")?;
        } else {
            ended += 1;
        }
        if operation.state == OperationState::Complete {
            require(
                operation.results.len() == operation.count as usize,
                id,
                "a complete operation has all results",
            )?;
        }
    }

    require(
        ended <= KEPT_OPERATIONS,
        ended,
        "number of ended operations is bounded",
    )
}

fn check_children(operation: &Operation) -> Result<(), Violation> {
    let id = operation.id;
    require(
        operation
            .results
            .keys()
            .all(|index| *index < operation.count),
        id,
        "results belong to the operation's children",
    )?;
    match operation.kind {
        OperationKind::Snapshot => {
            require(
                operation.count == 0 && operation.vm.is_some(),
                id,
                "a capture has a VM and no children",
            )?;
        }
        OperationKind::Fork => require(operation.count > 0, id, "a fork has children")?,
        OperationKind::Reset | OperationKind::Suspend | OperationKind::Move => require(
            operation.count == 1 && operation.vm.is_some(),
            id,
            "a reset, suspend or move has a VM and one result",
        )?,
    }
    Ok(())
}

fn check_move(state: &State, operation: &Operation) -> Result<(), Violation> {
    let id = operation.id;
    let open = operation.state == OperationState::Open;
    require(
        operation.to.is_some() == (operation.kind == OperationKind::Move),
        id,
        "exactly the moves have a destination",
    )?;
    require(
        !open || operation.to.is_none_or(|to| state.nodes.contains_key(&to)),
        id,
        "the destination of an open move exists",
    )?;
    let moved = if open && operation.to.is_some() {
        operation.vm
    } else {
        None
    };
    let moved = moved.and_then(|vm| state.vms.get(&vm));
    require(
        moved.is_none_or(|vm| vm.node == operation.node),
        id,
        "a VM that is being moved lives on the operation's node",
    )?;
    Ok(())
}

fn check_resume(state: &State, operation: &Operation) -> Result<(), Violation> {
    if !operation.is_tentative() {
        return Ok(());
    }

    let vm = operation.vm.and_then(|vm| state.vms.get(&vm));
    require(
        vm.is_none_or(|vm| vm.node == operation.node && vm.power == crate::Power::Suspended),
        operation.id,
        "the VM of a tentative resume is suspended on the operation's node",
    )
}

pub(super) fn group_forks(state: &State) -> Result<(), Violation> {
    let mut parts = BTreeMap::new();
    for (id, one) in &state.operations {
        let Some(first) = one.group else { continue };
        let is_part = (0..MAX_MEMBERS).any(|index| first.part(index) == *id);
        require(
            is_part && one.kind == OperationKind::Fork && one.vm.is_some(),
            id,
            "the operations of a group fork each fork a VM and have derived ids",
        )?;
        let captured = state.snapshots.get(&one.snapshot);
        let captured = captured.is_some_and(|snapshot| snapshot.content.is_some());
        let is_open = one.state == OperationState::Open;
        let shared = (
            std::mem::discriminant(&one.state),
            one.node,
            one.count,
            is_open && captured,
        );
        require(
            *parts.entry(first).or_insert(shared) == shared,
            id,
            "the operations of a group fork are captured and end together",
        )?;
    }
    Ok(())
}
