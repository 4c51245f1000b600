//! Tests of which changes of the state make a node plan at once.

use domain::Tombstone;

use super::*;
use crate::reconcile::news::concerns;

const OTHER: NodeId = NODE + 1;

/// The nodes, of three, that a change concerns. Its reversal must concern the same ones.
fn concerned(change: impl FnOnce(&mut State)) -> Vec<NodeId> {
    let before = State::new();
    let mut state = before.clone();
    change(&mut state);

    let nodes =
        |from: &State, to: &State| Vec::from_iter((1..=3).filter(|node| concerns(*node, from, to)));
    assert_eq!(nodes(&before, &state), nodes(&state, &before));
    nodes(&before, &state)
}

#[test]
fn a_vm_and_its_tombstone_concern_only_its_node() {
    let running = vm(1, Power::Running, Phase::Running, 1, 1, VmSource::Image);
    let nodes = concerned(|state| {
        state.vms.insert(running.id, Arc::new(running));
    });
    assert_eq!(nodes, [NODE]);

    let tombstone = Tombstone {
        nodes: [OTHER].into(),
        name: "gone".into(),
        created_at: 0,
    };
    let nodes = concerned(|state| {
        state.tombstones.insert(ObjectId::Vm(VmId(1)), tombstone);
    });
    assert_eq!(nodes, [OTHER]);
}

#[test]
fn a_move_concerns_both_of_its_ends() {
    let moving = Operation {
        kind: OperationKind::Move,
        to: Some(OTHER),
        ..operation(OperationId(1 << 20), 100)
    };
    let nodes = concerned(|state| {
        state.operations.insert(moving.id, Arc::new(moving));
    });
    assert_eq!(nodes, [NODE, OTHER]);
}

#[test]
fn a_feature_concerns_all_nodes_and_no_change_none() {
    assert_eq!(
        concerned(|state| state.features.extend(["next".to_owned()])),
        [1, 2, 3]
    );
    assert!(concerned(|_| {}).is_empty());
}
