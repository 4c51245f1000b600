//! Tests of the start and the end of operations.

use super::*;

#[test]
fn an_operation_starts_once_and_expires() {
    let id = OperationId(1 << 20);
    let (mut state, mut observed) = (State::new(), idle_node());
    state.operations.insert(id, Arc::new(operation(id, 100)));
    assert_eq!(plan(&state, NODE, 50, &observed), [Action::Run(id)]);
    assert_eq!(
        plan(&state, 2, 50, &observed),
        [],
        "the operation belongs to another node"
    );
    assert!(matches!(
        plan(&state, NODE, 101, &observed)[..],
        [Action::GiveUp { running: false, .. }]
    ));
    observed.operations.insert(id);
    assert_eq!(
        plan(&state, NODE, 101, &observed),
        [],
        "the operation is running"
    );
    Arc::make_mut(state.operations.get_mut(&id).unwrap()).cancel_requested = true;
    assert!(matches!(
        plan(&state, NODE, 50, &observed)[..],
        [Action::GiveUp {
            running: true,
            cancelled: true,
            ..
        }]
    ));
}

#[test]
fn only_its_own_node_gives_up_an_operation() {
    // Another node's VM is forked, and the only child lives on this node.
    let id = OperationId(1 << 20);
    let (mut state, mut observed) = (State::new(), idle_node());
    let mut far = operation(id, 100);
    far.node = NODE + 1;
    state.operations.insert(id, Arc::new(far.clone()));
    assert_eq!(plan(&state, NODE, 50, &observed), [], "no child lives here");
    let child = id.child(0);
    let moment = VmSource::Snapshot(id.snapshot());
    let mut here = vm(child.0, Power::Running, Phase::Pending, 1, 0, moment);
    here.operation = Some(id);
    state.vms.insert(child, Arc::new(here));
    assert_eq!(plan(&state, NODE, 50, &observed), [Action::Run(id)]);
    // Only the operation's own node gives it up when it expires or is cancelled.
    far.cancel_requested = true;
    state.operations.insert(id, Arc::new(far.clone()));
    assert_eq!(plan(&state, NODE, 101, &observed), [Action::Run(id)]);
    observed.operations.insert(id);
    assert_eq!(plan(&state, NODE, 101, &observed), []);
    // When the operation has ended, this node stops its share, too.
    far.state = OperationState::Complete;
    state.operations.insert(id, Arc::new(far));
    let actions = plan(&state, NODE, 50, &observed);
    let gives_up = |action: &Action| matches!(action, Action::GiveUp { running: true, .. });
    assert!(actions.iter().any(gives_up), "{actions:?}");
}

#[test]
fn a_child_belongs_to_its_fork_while_the_fork_is_open() {
    let id = OperationId(1 << 20);
    let (mut state, observed) = (
        State::new(),
        Observed {
            operations: [id].into(),
            ..idle_node()
        },
    );
    state.operations.insert(id, Arc::new(operation(id, 100)));
    let mut child = vm(
        id.child(0).0,
        Power::Running,
        Phase::Pending,
        1,
        0,
        VmSource::Snapshot(id.snapshot()),
    );
    child.operation = Some(id);
    state.vms.insert(child.id, Arc::new(child));
    assert_eq!(plan(&state, NODE, 50, &observed), []);

    state.vms.change(&id.child(0), |child| child.boot = 2);
    assert_eq!(plan(&state, NODE, 50, &observed), [], "it was restarted");
}
