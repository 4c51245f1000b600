//! Tests of VMs that move between nodes.

use domain::Tombstone;

use super::*;

/// Returns a state in which a running VM of this node is being moved to the next node.
fn vm_being_moved() -> (State, Observed, OperationId) {
    let id = OperationId(1 << 20);
    let (mut state, mut observed) = (State::new(), idle_node());
    let one = vm(1, Power::Running, Phase::Running, 1, 1, VmSource::Image);
    state.vms.insert(one.id, Arc::new(one));
    let mut under_way = operation(id, 100);
    (under_way.kind, under_way.to) = (OperationKind::Move, Some(NODE + 1));
    state.operations.insert(id, Arc::new(under_way));
    observed.operations.insert(id);
    set_phase(&mut observed, VmId(1), VmPhase::Paused { boot: 1 });
    observed.vms.get_mut(&VmId(1)).unwrap().stays_paused = true;
    (state, observed, id)
}

fn change_operation(state: &mut State, id: OperationId, change: impl FnOnce(&mut Operation)) {
    change(Arc::make_mut(state.operations.get_mut(&id).unwrap()));
}

#[test]
fn a_vm_stopped_for_a_move_resumes_if_the_move_fails() {
    let (mut state, mut observed, id) = vm_being_moved();
    assert_eq!(
        plan(&state, NODE, 50, &observed),
        [],
        "the VM belongs to its operation"
    );
    // Both nodes carry out the operation.
    let nothing = idle_node();
    for node in [NODE, NODE + 1] {
        assert_eq!(plan(&state, node, 50, &nothing), [Action::Run(id)]);
    }
    assert_eq!(plan(&state, NODE + 2, 50, &nothing), []);
    change_operation(&mut state, id, |one| {
        one.state = OperationState::Failed {
            reason: "no room".into(),
            cancelled: false,
            cause: None,
        };
    });
    observed.operations.clear();
    // The state of a new agent may be too old to show that the VM lives elsewhere.
    observed.caught_up = false;
    assert_eq!(plan(&state, NODE, 50, &observed), []);
    observed.caught_up = true;
    assert_eq!(plan(&state, NODE, 50, &observed), [Action::Resume(VmId(1))]);
    // A VM that was not stopped for a move can continue without an up-to-date state.
    observed.vms.get_mut(&VmId(1)).unwrap().stays_paused = false;
    observed.caught_up = false;
    assert_eq!(plan(&state, NODE, 50, &observed), [Action::Resume(VmId(1))]);
}

#[test]
fn the_old_node_deletes_a_moved_vm_after_the_move() {
    let (mut state, mut observed, id) = vm_being_moved();
    let mut there = (*state.vms[&VmId(1)]).clone();
    there.node = NODE + 1;
    state.vms.insert(there.id, Arc::new(there));
    change_operation(&mut state, id, |one| one.node = NODE + 1);
    let gives_up = |action: &Action| matches!(action, Action::GiveUp { .. });
    // Without a tombstone, the old node must not delete the VM yet.
    observed.operations.clear();
    assert_eq!(plan(&state, NODE, 50, &observed), []);
    let left = Tombstone {
        name: "vm1".into(),
        nodes: [NODE].into(),
        created_at: 0,
    };
    state.tombstones.insert(ObjectId::Left(VmId(1)), left);
    assert_eq!(
        plan(&state, NODE, 50, &observed),
        [Action::Destroy(VmId(1))]
    );
    observed.vms.clear();
    let collect = Action::Collect(vec![ObjectId::Left(VmId(1))]);
    assert_eq!(plan(&state, NODE, 50, &observed), [collect]);
    // The new node continues the operation even after its expiry or a cancellation.
    change_operation(&mut state, id, |one| one.cancel_requested = true);
    assert_eq!(plan(&state, NODE + 1, 500, &idle_node()), [Action::Run(id)]);
    let mut begun = idle_node();
    begun.operations.insert(id);
    assert_eq!(plan(&state, NODE + 1, 500, &begun), []);
    assert!(!plan(&state, NODE + 1, 500, &begun).iter().any(gives_up));
}

#[test]
fn a_vm_that_moved_while_stopped_boots_from_its_disk() {
    let source = VmSource::Snapshot(SnapshotId(9));
    let (mut state, mut observed) = (State::new(), idle_node());
    let mut came = vm(1, Power::Running, Phase::Pending, 2, 1, source);
    came.disk = Some(vec![7]);
    state.vms.insert(came.id, Arc::new(came));
    observed.images.insert(IMAGE);
    let boot = Action::Boot {
        vm: VmId(1),
        boot: 2,
    };
    assert_eq!(plan(&state, NODE, 0, &observed), [boot]);
    // An old state does not prove that the VM still lives here.
    observed.caught_up = false;
    assert_eq!(plan(&state, NODE, 0, &observed), []);
}

#[test]
fn a_restored_state_is_not_carried_out_before_the_hosts_confirm_it() {
    let (mut state, mut observed) = (State::new(), idle_node());
    let one = vm(1, Power::Suspended, Phase::Suspended, 1, 1, VmSource::Image);
    state.vms.insert(one.id, Arc::new(one));
    set_phase(&mut observed, VmId(1), VmPhase::Running { boot: 2 });
    assert_eq!(plan(&state, NODE, 50, &observed), [Action::Kill(VmId(1))]);

    state.restore_backup(40, domain::Users::Keep);
    assert_eq!(plan(&state, NODE, 50, &observed), []);
}
