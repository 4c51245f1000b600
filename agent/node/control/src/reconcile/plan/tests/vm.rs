//! Tests of the plans for single VMs.

use domain::{EndCause, Tombstone};
use proptest::{prelude::*, sample::select};

use super::*;
use crate::reconcile::plan::vm::NOTHING_LEFT;

fn any_power() -> impl Strategy<Value = Power> {
    prop_oneof![
        Just(Power::Running),
        Just(Power::Paused),
        any::<bool>().prop_map(|force| Power::Stopped { force })
    ]
}

fn any_phase() -> impl Strategy<Value = Phase> {
    prop_oneof![
        Just(Phase::Pending),
        Just(Phase::Running),
        Just(Phase::Paused),
        Just(Phase::Stopped),
        Just(Phase::Failed),
        Just(Phase::Restarting)
    ]
}

fn any_vm_phase() -> impl Strategy<Value = VmPhase> {
    let boot = 1u64..3;
    prop_oneof![
        Just(VmPhase::Unknown),
        Just(VmPhase::Absent),
        boot.clone().prop_map(|boot| VmPhase::Running { boot }),
        boot.clone().prop_map(|boot| VmPhase::Paused { boot }),
        boot.clone().prop_map(|boot| VmPhase::Booting { boot }),
        (boot, any_cause(), 0u64..1_000).prop_map(|(boot, cause, at)| VmPhase::Ended {
            boot,
            end: end(cause, at),
        }),
    ]
}

fn any_cause() -> impl Strategy<Value = Cause> {
    use Cause::*;
    select(
        &[
            Stopped, Poweroff, Reboot, Panic, Crash, BootFailed, Unseen, Exited,
        ][..],
    )
}

fn any_policy() -> impl Strategy<Value = RestartPolicy> {
    use RestartPolicy::*;
    select(&[Never, OnFailure, Always][..])
}

/// Power, reported phase, boot, whether the phase was reported for this boot, whether the VM is a fork, the observation
/// (condition, busy, has run), whether the state has the VM, and its restart policy.
type VmCase = (
    Power,
    Phase,
    u64,
    bool,
    bool,
    Option<(VmPhase, bool, bool)>,
    bool,
    RestartPolicy,
);

fn any_vm_case() -> impl Strategy<Value = VmCase> {
    let seen = proptest::option::of((any_vm_phase(), any::<bool>(), any::<bool>()));
    (
        any_power(),
        any_phase(),
        1u64..3,
        any::<bool>(),
        any::<bool>(),
        seen,
        any::<bool>(),
        any_policy(),
    )
}

/// Returns a state and observations with these VMs.
fn node_with(vms: Vec<VmCase>) -> (State, Observed) {
    let (mut state, mut observed) = (State::new(), idle_node());
    for (i, (power, phase, boot, settled, fork, seen, known, restart)) in
        vms.into_iter().enumerate()
    {
        let id = i as u128 + 1;
        let source = if fork {
            VmSource::Snapshot(SnapshotId(99))
        } else {
            VmSource::Image
        };
        let reported = if settled { boot } else { boot - 1 };
        if known {
            let mut vm = vm(id, power, phase, boot, reported, source);
            vm.spec.restart = restart;
            state.vms.insert(VmId(id), Arc::new(vm));
        } else if settled {
            let tombstone = Tombstone {
                name: "gone".into(),
                nodes: [NODE].into(),
                created_at: 0,
            };
            state.tombstones.insert(ObjectId::Vm(VmId(id)), tombstone);
        }
        if let Some((phase, busy, has_run)) = seen {
            let exits = exits(&phase);
            observed.vms.insert(
                VmId(id),
                VmStatus {
                    busy,
                    has_run,
                    runs_on: None,
                    has_group_card: false,
                    stays_paused: false,
                    disk_full: false,
                    boots_again: None,
                    exits,
                    phase,
                    paging: Default::default(),
                },
            );
        }
    }
    (state, observed)
}

proptest! {
    #[test]
    fn planning_ends_at_the_desired_state(vms in proptest::collection::vec(any_vm_case(), 0..6)) {
        let (mut state, mut observed) = node_with(vms);
        for seen in observed.vms.values_mut() {
            seen.busy = false;
        }
        let mut rounds = 0;
        loop {
            let actions = plan(&state, NODE, LATER, &observed);
            if actions.is_empty() && !complete_boots(&mut observed) {
                break;
            }
            rounds += 1;
            prop_assert!(rounds < 12, "planning does not come to rest: {:?}", actions);
            carry_out(&mut state, &mut observed, actions);
        }
        for vm in state.vms.values() {
            let phase = observed.vms.get(&vm.id).map(|seen| &seen.phase);
            match (phase, vm.power) {
                (Some(VmPhase::Unknown), _) => {}
                (Some(VmPhase::Running { boot }), Power::Running) | (Some(VmPhase::Paused { boot }), Power::Paused) => {
                    prop_assert_eq!(*boot, vm.boot.max(*boot));
                }
                (None | Some(VmPhase::Absent | VmPhase::Ended { .. }), Power::Stopped { .. }) => {
                    prop_assert_eq!(vm.phase, Phase::Stopped);
                }
                (None | Some(VmPhase::Absent | VmPhase::Ended { .. }), _) => prop_assert_eq!(vm.phase, Phase::Failed),
                other => prop_assert!(false, "{:?} {:?}", other, vm),
            }
        }
        prop_assert!(state.tombstones.keys().all(|object| matches!(
            object,
            ObjectId::Vm(id) if observed.vms.get(id).is_some_and(|seen| seen.phase == VmPhase::Unknown && !seen.has_run)
        )));
    }

    #[test]
    fn busy_vms_are_left_alone_and_unknown_ones_only_ended(vms in proptest::collection::vec(any_vm_case(), 0..6)) {
        let (state, observed) = node_with(vms);
        for action in plan(&state, NODE, 0, &observed) {
            let about = match action {
                Action::Boot { vm, .. } | Action::Restore { vm, .. } => Some(vm),
                Action::Pause(vm) | Action::Resume(vm) | Action::Stop(vm) | Action::Kill(vm) => Some(vm),
                Action::Destroy(vm) => {
                    prop_assert!(state.tombstones.contains_key(&ObjectId::Vm(vm)), "only a tombstone destroys");
                    Some(vm)
                }
                _ => None,
            };
            let seen = about.and_then(|vm| observed.vms.get(&vm));
            let Some(seen) = seen else { continue };
            let is_requested_end = match action {
                Action::Kill(vm) => state.vms[&vm].power == Power::Stopped { force: true },
                _ => matches!(action, Action::Destroy(_)),
            };
            prop_assert!(!seen.busy);
            prop_assert!(seen.phase != VmPhase::Unknown || seen.has_run && is_requested_end);
        }
    }
}

/// Returns a state with a VM that crashed at time 1,000 and must be restarted.
fn crashed_vm(source: VmSource, has_run: bool) -> (State, Observed) {
    let (mut state, mut observed) = (State::new(), idle_node());
    let mut vm = vm(1, Power::Running, Phase::Running, 1, 1, source);
    vm.spec.restart = RestartPolicy::OnFailure;
    state.vms.insert(vm.id, Arc::new(vm));
    let phase = VmPhase::Ended {
        boot: 1,
        end: end(Cause::Crash, 1_000),
    };
    let seen = VmStatus {
        busy: false,
        has_run,
        stays_paused: false,
        disk_full: false,
        boots_again: None,
        exits: exits(&phase),
        runs_on: None,
        has_group_card: false,
        phase,
        paging: Default::default(),
    };
    observed.vms.insert(VmId(1), seen);
    observed.images.insert(IMAGE);
    (state, observed)
}

/// Returns the phase, next start and reason of the only report.
fn reported(actions: &[Action]) -> (Phase, Option<Millis>, &str) {
    match actions {
        [Action::Report(reports)] => (reports[0].phase, reports[0].next_start, &reports[0].reason),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_crashed_vm_restarts_after_a_reported_wait() {
    let (mut state, mut observed) = crashed_vm(VmSource::Image, true);
    let waits = plan(&state, NODE, 1_500, &observed);
    assert_eq!(
        reported(&waits),
        (
            Phase::Restarting,
            Some(2_000),
            "why; starting again 1 s after that (restart 1)"
        )
    );
    carry_out(&mut state, &mut observed, waits);
    assert_eq!(
        plan(&state, NODE, 1_900, &observed),
        [],
        "it was already reported"
    );
    let boot = |boot| Action::Boot { vm: VmId(1), boot };
    assert_eq!(plan(&state, NODE, 2_000, &observed), [boot(1)]);

    let change = |state: &mut State, change: fn(&mut Vm)| {
        state.vms.change(&VmId(1), change).unwrap();
    };
    let mut stopped = state.clone();
    change(&mut stopped, |vm| {
        vm.power = Power::Stopped { force: false }
    });
    let actions = plan(&stopped, NODE, 2_000, &observed);
    assert_eq!(reported(&actions), (Phase::Stopped, None, "why"));
    change(&mut state, |vm| (vm.boot, vm.phase) = (2, Phase::Pending));
    assert_eq!(plan(&state, NODE, 1_500, &observed), [boot(2)], "at once");
}

#[test]
fn the_exit_code_decides_between_stopped_and_failed() {
    let exited = |code, policy| {
        let (mut state, mut observed) = crashed_vm(VmSource::Image, true);
        let set = state.vms.change(&VmId(1), |vm| vm.spec.restart = policy);
        set.unwrap();
        let seen = observed.vms.get_mut(&VmId(1)).unwrap();
        let end = End {
            exit_code: Some(code),
            ..end(Cause::Exited, 1_000)
        };
        seen.phase = VmPhase::Ended { boot: 1, end };
        seen.exits = exits(&seen.phase);
        plan(&state, NODE, 1_500, &observed)
    };
    for (code, policy, phase) in [
        (0, RestartPolicy::Never, Phase::Stopped),
        (0, RestartPolicy::OnFailure, Phase::Stopped),
        (0, RestartPolicy::Always, Phase::Restarting),
        (3, RestartPolicy::Never, Phase::Failed),
        (3, RestartPolicy::OnFailure, Phase::Restarting),
        (3, RestartPolicy::Always, Phase::Restarting),
    ] {
        let actions = exited(code, policy);
        assert_eq!(reported(&actions).0, phase, "{code} {policy:?}");
        let [Action::Report(reports)] = &actions[..] else {
            panic!("{actions:?}")
        };
        let reported = reports[0].ending.as_ref().unwrap();
        assert_eq!(
            (reported.cause, reported.exit_code),
            (EndCause::Exited, Some(code))
        );
    }
}

#[test]
fn a_fork_that_failed_to_start_is_not_restarted() {
    let (state, observed) = crashed_vm(VmSource::Snapshot(SnapshotId(9)), false);
    for now in [1_500, LATER] {
        let actions = plan(&state, NODE, now, &observed);
        assert_eq!(reported(&actions), (Phase::Failed, None, "why"));
    }
}

#[test]
fn only_a_repeated_first_boot_is_reported() {
    let (mut state, mut observed) = (State::new(), idle_node());
    let vm = vm(1, Power::Running, Phase::Pending, 1, 0, VmSource::Image);
    state.vms.insert(vm.id, Arc::new(vm));
    set_phase(&mut observed, VmId(1), VmPhase::Booting { boot: 1 });
    assert_eq!(plan(&state, NODE, LATER, &observed), []);
    let seen = observed.vms.get_mut(&VmId(1)).unwrap();
    seen.boots_again = Some("it was too slow".into());
    let actions = plan(&state, NODE, LATER, &observed);
    assert_eq!(
        reported(&actions),
        (Phase::Pending, None, "it was too slow")
    );
}

#[test]
fn a_vm_that_lost_its_files_is_not_booted_from_its_image() {
    for (phase, reported, fails) in [
        (Phase::Running, 1, true),
        (Phase::Paused, 1, true),
        // A user asked for another start, or the VM never ran.
        (Phase::Running, 0, false),
        (Phase::Pending, 0, false),
    ] {
        let (mut state, mut observed) = (State::new(), idle_node());
        let lost = vm(1, Power::Running, phase, 1, reported, VmSource::Image);
        state.vms.insert(lost.id, Arc::new(lost));
        observed.images.insert(IMAGE);
        let actions = plan(&state, NODE, LATER, &observed);
        match fails {
            true => assert_eq!(
                self::reported(&actions),
                (Phase::Failed, None, NOTHING_LEFT)
            ),
            false => assert!(matches!(actions[..], [Action::Boot { .. }]), "{actions:?}"),
        }
        carry_out(&mut state, &mut observed, actions);
        if fails {
            assert_eq!(
                plan(&state, NODE, LATER, &observed),
                [],
                "the plan is empty after the report"
            );
        }
    }
}

#[test]
fn running_group_members_are_connected_to_their_network() {
    let mut state = State::new();
    let mut member = vm(1, Power::Running, Phase::Running, 1, 1, VmSource::Image);
    member.group = Some(domain::InGroup {
        id: VmId(1),
        name: "app".into(),
        number: 1,
    });
    let alone = vm(2, Power::Running, Phase::Running, 1, 1, VmSource::Image);
    for vm in [member, alone] {
        state.vms.insert(vm.id, Arc::new(vm));
    }
    let mut observed = Observed {
        caught_up: true,
        images: [ImageId(1)].into(),
        ..Observed::default()
    };
    let plugs = |observed: &Observed| {
        let actions = plan(&state, NODE, LATER, observed).into_iter();
        let plugs = actions.filter(|action| matches!(action, Action::Plug(_)));
        plugs.collect::<Vec<_>>()
    };
    for id in [1, 2] {
        set_phase(&mut observed, VmId(id), VmPhase::Absent);
    }
    assert!(
        plugs(&observed).is_empty(),
        "without a process, nothing is connected"
    );
    for phase in [
        VmPhase::Booting { boot: 1 },
        VmPhase::Running { boot: 1 },
        VmPhase::Paused { boot: 1 },
    ] {
        for id in [1, 2] {
            set_phase(&mut observed, VmId(id), phase.clone());
        }
        let member = observed.vms.get_mut(&VmId(1)).unwrap();
        member.has_group_card = true;
        assert_eq!(plugs(&observed), [Action::Plug(VmId(1))]);
    }
    observed.plugged.insert(VmId(1));
    assert!(plugs(&observed).is_empty());
}
