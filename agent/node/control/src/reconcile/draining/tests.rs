//! Tests the steps of a drain.

use domain::{CaptureMode, Drain, ImageId, ObjectKind, Problem, Vm, VmSource, VmSpec};

use super::*;

const NODE: NodeId = 1;

/// Returns a state with a node that is being drained since time 10, with `vms` VMs.
fn state(vms: u128) -> State {
    let mut state = State::new();
    let own = Member {
        schedulable: false,
        drain: Some(Drain {
            copies: Default::default(),
            how: DrainHow::Move,
            since: 10,
            stays: BTreeMap::new(),
            volumes_stay: None,
            deadline: None,
            schedulable_on_return: None,
        }),
        ..Member::new(NODE, "n1", "h:1", 0)
    };
    state.nodes.insert(NODE, Arc::new(own));
    for id in 1..=vms {
        let spec = VmSpec {
            image: ImageId(1),
            memory_bytes: 1 << 28,
            ..VmSpec::default()
        };
        let name = format!("vm{id}");
        let vm = Vm::new(VmId(id), name, "ann", NODE, spec, VmSource::Image, 0);
        state.vms.insert(vm.id, Arc::new(vm));
    }
    state
}

fn add_move(state: &mut State, number: u128, vm: u128, created_at: Millis, failed: bool) {
    let id = OperationId(number << 16);
    let how = match failed {
        true => OperationState::Failed {
            reason: format!("no room {number}"),
            cancelled: false,
            cause: None,
        },
        false => OperationState::Open,
    };
    let operation = Operation {
        id,
        owner: "ann".into(),
        kind: OperationKind::Move,
        state: how,
        vm: Some(VmId(vm)),
        snapshot: id.snapshot(),
        mode: CaptureMode::Auto,
        count: 1,
        paused: false,
        results: BTreeMap::new(),
        node: NODE,
        to: Some(2),
        created_at,
        expires_at: 99,
        ended_at: failed.then_some(created_at),
        boots_disk: false,
        cancel_requested: false,
        tentative: None,
        group: None,
        undo: None,
        purpose: None,
    };
    state.operations.insert(id, Arc::new(operation));
}

fn moves(vms: &[u128]) -> Vec<DrainStep> {
    vms.iter().map(|vm| DrainStep::Move(VmId(*vm))).collect()
}

#[test]
fn members_of_a_group_stay_at_once_and_hold_up_nobody() {
    let mut state = state(4);
    for id in [1, 2] {
        state.vms.change(&VmId(id), |vm| {
            vm.group = Some(domain::InGroup {
                id: VmId(1),
                name: "app".into(),
                number: id as u32,
            });
        });
    }
    let steps = next(&state, NODE, 2, |_| false, &BTreeMap::new(), Instant::now());
    assert_eq!(steps[2..], moves(&[3, 4]));
    let [
        DrainStep::Stay(VmId(1), reason),
        DrainStep::Stay(VmId(2), _),
    ] = &steps[..2]
    else {
        panic!("{steps:?}")
    };
    assert!(reason.contains("group \"app\""), "{reason}");
}

#[test]
fn a_few_are_moved_at_once_and_those_that_failed_twice_stay() {
    let steps = |state: &State| next(state, NODE, 2, |_| false, &BTreeMap::new(), Instant::now());
    let mut state = state(4);
    assert_eq!(steps(&state), moves(&[1, 2]));
    add_move(&mut state, 1, 1, 11, false);
    assert_eq!(steps(&state), moves(&[2]));
    add_move(&mut state, 2, 2, 12, false);
    assert_eq!(steps(&state), []);
    // Operations that failed before the drain began do not count.
    for (number, at) in [(3, 5), (4, 6), (2, 12)] {
        add_move(&mut state, number, 2, at, true);
    }
    assert_eq!(steps(&state), moves(&[2]), "again");
    add_move(&mut state, 5, 2, 13, true);
    let stays = DrainStep::Stay(VmId(2), "no room 5".into());
    assert_eq!(steps(&state), [&[stays][..], &moves(&[3])].concat());
    let own = Arc::make_mut(state.nodes.get_mut(&NODE).unwrap());
    own.drain = None;
    assert_eq!(steps(&state), [], "the drain was cancelled");
}

#[test]
fn a_failed_move_is_repeated_only_after_its_vm_runs_again() {
    let mut state = state(2);
    add_move(&mut state, 1, 1, 11, true);
    let steps = |held| {
        next(
            &state,
            NODE,
            2,
            |vm| vm.id == held,
            &BTreeMap::new(),
            Instant::now(),
        )
    };
    assert_eq!(steps(VmId(1)), moves(&[2]));
    assert_eq!(steps(VmId(0)), moves(&[1, 2]));
}

#[test]
fn a_few_are_suspended_at_once_and_resumed_when_that_is_over() {
    let steps = |state: &State| next(state, NODE, 2, |_| false, &BTreeMap::new(), Instant::now());
    let mut state = state(4);
    let own = |state: &mut State, how: Option<DrainHow>| {
        let node = Arc::make_mut(state.nodes.get_mut(&NODE).unwrap());
        node.drain = how.map(|how| Drain {
            copies: Default::default(),
            how,
            since: 10,
            stays: BTreeMap::new(),
            volumes_stay: None,
            deadline: None,
            schedulable_on_return: None,
        });
    };
    own(&mut state, Some(DrainHow::Rest { schedulable: true }));
    let suspends = |vms: &[u128]| -> Vec<DrainStep> {
        vms.iter().map(|vm| DrainStep::Suspend(VmId(*vm))).collect()
    };
    assert_eq!(steps(&state), suspends(&[1, 2]));
    let is_suspended = |vm: &mut Vm| {
        vm.phase = Phase::Suspended;
        vm.rests_from = Some(vm.power);
        vm.power = Power::Suspended;
    };
    state.vms.change(&VmId(1), is_suspended);
    state.vms.change(&VmId(2), |vm| vm.phase = Phase::Stopped);
    assert_eq!(steps(&state), suspends(&[3, 4]));
    state.vms.change(&VmId(4), |vm| {
        vm.power = Power::Paused;
        is_suspended(vm);
    });
    own(&mut state, None);
    let resume = |vm, power| DrainStep::Resume(VmId(vm), power);
    let all = [resume(1, Power::Running), resume(4, Power::Paused)];
    assert_eq!(steps(&state), all);
}

#[test]
fn what_is_refused_is_waited_for_a_while() {
    let now = Instant::now();
    let state = state(1);
    let steps = |reason: Rejection, waited: Duration| {
        let refused = Refused {
            since: now,
            reason,
            last: Instant::now(),
        };
        next(
            &state,
            NODE,
            2,
            |_| false,
            &[(VmId(1), refused)].into(),
            now + waited,
        )
    };
    let busy = Rejection::WrongState {
        kind: ObjectKind::Vm,
        name: "vm1".into(),
        problem: Problem::BeingCapturedByOther,
    };
    let full = Rejection::NoCapacity {
        short: 1,
        wanted: 1,
        reasons: vec![Problem::NodeCordoned { node: "n2".into() }],
    };
    assert_eq!(steps(busy.clone(), PLACE_TIMEOUT), moves(&[1]));
    assert_eq!(steps(full.clone(), PLACE_TIMEOUT / 2), moves(&[1]));
    for (reason, timeout) in [(busy, BUSY_TIMEOUT), (full, PLACE_TIMEOUT)] {
        let stays = DrainStep::Stay(VmId(1), reason.to_string());
        assert_eq!(steps(reason, timeout), [stays]);
    }
}

#[test]
fn a_drain_speeds_up_while_its_moves_are_quick() {
    let mut state = state(0);
    assert_eq!(at_once(&state, NODE, 20, 8), 2);

    for number in 1..=4 {
        add_move(&mut state, number, number, 11, false);
        let id = OperationId(number << 16);
        let done = Operation {
            state: OperationState::Complete,
            ended_at: Some(20),
            ..Operation::clone(&state.operations[&id])
        };
        state.operations.insert(id, Arc::new(done));
    }
    assert_eq!(at_once(&state, NODE, 20, 8), 6);
    assert_eq!(at_once(&state, NODE, 20, 4), 4);

    add_move(&mut state, 5, 5, 20, false);
    assert_eq!(at_once(&state, NODE, 20 + SLOW_STEP, 8), 6);
    assert_eq!(at_once(&state, NODE, 21 + SLOW_STEP, 8), 2);
}

#[test]
fn a_node_that_leaves_suspends_what_it_cannot_move_in_time() {
    let steps = |state: &State, is_late| {
        let departure = Departure {
            state,
            node: NODE,
            drain: state.nodes[&NODE].drain.as_ref().unwrap(),
            deadline: 100,
            saving_time: 0,
            time: if is_late { 60 } else { 20 },
            refused: &BTreeMap::new(),
            now: Instant::now(),
        };
        departure.next(2, |_| false)
    };
    let mut state = state(3);
    assert_eq!(steps(&state, false), [1, 2].map(VmId).map(DrainStep::Move));
    assert_eq!(
        steps(&state, true),
        [1, 2].map(VmId).map(DrainStep::Suspend)
    );

    // The first VM has failed to move twice, and the second is moving.
    add_move(&mut state, 1, 1, 11, true);
    add_move(&mut state, 2, 1, 12, true);
    add_move(&mut state, 3, 2, 12, false);
    assert_eq!(
        steps(&state, false),
        [DrainStep::Move(VmId(3)), DrainStep::Suspend(VmId(1))]
    );
}

#[test]
fn a_node_that_leaves_never_gives_up_on_a_disk() {
    let steps = |state: &State, time| {
        let departure = Departure {
            state,
            node: NODE,
            drain: state.nodes[&NODE].drain.as_ref().unwrap(),
            deadline: 100_000,
            saving_time: 0,
            time,
            refused: &BTreeMap::new(),
            now: Instant::now(),
        };
        departure.next(2, |_| false)
    };
    let vm = VmId(1);
    let mut state = state(1);
    state.vms.change(&vm, |vm| vm.phase = Phase::Pending);
    assert_eq!(steps(&state, 70_000), [DrainStep::Suspend(vm)]);
    assert_eq!(steps(&state, 80_000), [DrainStep::Stop(vm)]);

    state.vms.change(&vm, |vm| vm.phase = Phase::Stopped);
    for number in 1..=5 {
        add_move(&mut state, number, 1, 11, true);
    }
    assert_eq!(steps(&state, 90_000), [DrainStep::Move(vm)]);
}

#[test]
fn a_node_that_leaves_moves_vms_only_with_time_to_spare() {
    let mut state = state(3);
    state
        .vms
        .change(&VmId(1), |vm| vm.spec.memory_bytes = 1 << 30);
    let steps = |deadline| {
        let departure = Departure {
            state: &state,
            node: NODE,
            drain: state.nodes[&NODE].drain.as_ref().unwrap(),
            deadline,
            saving_time: saving_time(&state, NODE, |vm| vm.spec.memory_bytes),
            time: 20,
            refused: &BTreeMap::new(),
            now: Instant::now(),
        };
        departure.next(2, |_| false)
    };

    assert_eq!(steps(120_000), [2, 3].map(VmId).map(DrainStep::Move));
    assert_eq!(steps(25_000), [2, 3].map(VmId).map(DrainStep::Suspend));
}
