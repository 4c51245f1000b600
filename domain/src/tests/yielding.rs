//! Tests that checkpoints yield to quotas, to full disks, and to the bound of the cluster.

use proptest::{collection::vec, prelude::*};

use super::*;

const VMS: [&str; 3] = ["a", "b", "c"];

/// Three VMs of Ann, which keep many checkpoints. Each snapshot takes a little over 256 MiB.
fn world() -> World {
    let mut world = World::upgraded();
    for name in VMS {
        let mut command = world.vm(name);
        command.spec.checkpoints = CheckpointLimits {
            count: 1000,
            bytes: u64::MAX,
            is_off: false,
        };
        world.run(command);
    }
    world
}

/// Runs `count` steps, all of which must get their checkpoints.
fn steps(world: &mut World, vm: &str, count: usize) -> Vec<SnapshotId> {
    (0..count)
        .map(|_| try_step(world, vm).expect("a gap"))
        .collect()
}

fn try_step(world: &mut World, vm: &str) -> Option<SnapshotId> {
    world.now += 1;
    let vm = world.find(vm);
    let operation = OperationId(world.id());
    world.ok(RecordSteps {
        operation,
        vm: vm.id,
        boot: vm.boot,
        steps: vec![Step::new("true", Some(0), world.now)],
        ends: Vec::new(),
        obstacle: None,
        expires_at: world.now + 60_000,
    });
    exists(world, operation.snapshot()).then(|| {
        world.ready(operation);
        operation.snapshot()
    })
}

fn exists(world: &World, id: SnapshotId) -> bool {
    world.state.snapshots.contains_key(&id)
}

fn counts(world: &World) -> [usize; 3] {
    VMS.map(|name| {
        let own = world.state.snapshots.captured_from(world.find(name).id);
        own.filter(|one| one.is_kept_checkpoint()).count()
    })
}

fn limit_count(world: &mut World, count: u64) {
    let quota = Quota {
        snapshots: Some(count),
        ..Quota::default()
    };
    world.state.quotas.insert("ann".into(), quota);
}

fn limit_bytes(world: &mut World, bytes: u64) {
    let quota = Quota {
        snapshot_bytes: Some(bytes),
        ..Quota::default()
    };
    world.state.quotas.insert("ann".into(), quota);
}

fn snapshot(world: &mut World, vm: &str, name: &str) {
    let operation = world.capture(vm, Some(name));
    world.ready(operation);
}

fn save_before_undo(world: &mut World, target: SnapshotId) -> SnapshotId {
    let operation = OperationId(world.id());
    world.ok(SaveBeforeUndo {
        operation,
        vm: "a".into(),
        expires_at: 0,
        target: Some(target),
    });
    world.ready(operation);
    operation.snapshot()
}

#[test]
fn requests_and_steps_take_the_room_of_the_vm_with_the_most_checkpoints() {
    let mut world = world();
    steps(&mut world, "a", 3);
    steps(&mut world, "b", 7);
    limit_count(&mut world, 10);

    snapshot(&mut world, "a", "mine");
    assert_eq!(counts(&world), [3, 6, 0]);
    steps(&mut world, "c", 1);
    assert_eq!(counts(&world), [3, 5, 1]);
    world.fork("a", 1, Some("child"));
    world.begin_suspension("c");
    assert_eq!(counts(&world), [3, 3, 1]);
}

#[test]
fn checkpoints_yield_their_bytes() {
    let mut world = world();
    steps(&mut world, "a", 30);
    limit_bytes(&mut world, 1000 * MIB);

    snapshot(&mut world, "b", "mine");
    assert_eq!(counts(&world), [3, 0, 0]);
}

#[test]
fn a_request_that_is_refused_anyway_costs_no_checkpoint() {
    let mut world = world();
    steps(&mut world, "a", 30);

    // `World` checks that a refusal changes nothing.
    for limit in [limit_count, limit_bytes] {
        limit(&mut world, 2);
        let capture = world.capture_command("b", None);
        assert!(matches!(
            world.refused(capture),
            Rejection::OverQuota { .. }
        ));
    }

    limit_count(&mut world, 30);
    world.state.quotas.get_mut("ann").unwrap().vms = Some(3);
    let fork = world.fork_command(ForkSource::Vm("b".into()), 1, None);
    let refusal = world.refused(fork).to_string();
    assert!(
        refusal.contains("3 of 3") && !refusal.contains("30"),
        "{refusal}"
    );
}

#[test]
fn a_checkpoint_replaces_the_second_newest_but_never_adds_to_a_full_quota() {
    let mut world = world();
    steps(&mut world, "a", 2);
    limit_count(&mut world, 3);
    snapshot(&mut world, "b", "mine");

    let taken = steps(&mut world, "a", 4);
    assert!(taken[2..].iter().all(|id| exists(&world, *id)));
    assert_eq!(try_step(&mut world, "b"), None);

    let fork = world.snapshot_fork("a~1", "child");
    world.carry_out(fork);
    assert_eq!(try_step(&mut world, "a"), None);
    assert_eq!(world.state.snapshots.len(), 3);
}

#[test]
fn a_scheduled_snapshot_takes_the_room_of_a_checkpoint() {
    let mut world = world();
    steps(&mut world, "a", 5);
    limit_count(&mut world, 5);
    let vm = world.find("b");
    let schedule = Schedule {
        every: 10_000,
        keep: 3,
        replicas: 1,
    };
    world
        .state
        .vms
        .change(&vm.id, |vm| vm.schedule = Some(schedule));

    for _ in 0..2 {
        world.now += schedule.every;
        let operation = OperationId(world.id());
        world.ok(TakeScheduled {
            operation,
            vm: vm.id,
            node: vm.node,
            candidates: online([1, 2]),
            expires_at: 0,
        });
        world.ready(operation);
    }
    assert_eq!(counts(&world), [3, 0, 0]);
}

#[test]
fn an_undo_keeps_its_target_and_its_saved_state_until_it_ends_or_is_abandoned() {
    for target in 0..4 {
        let mut world = world();
        let target = steps(&mut world, "a", 6)[target];
        limit_count(&mut world, 6);
        let saved = save_before_undo(&mut world, target);
        // Only the undo's own rule protects this state once the trail no longer names it.
        let vm = world.find("a");
        world.state.vms.change(&vm.id, |vm| {
            Arc::make_mut(vm.trail.as_mut().unwrap()).undone = None
        });

        let everything = ThinCheckpoints {
            node: vm.node,
            bytes: u64::MAX,
        };
        world.ok(everything.clone());
        assert!(exists(&world, target) && exists(&world, saved));
        assert_eq!(counts(&world), [4, 0, 0]);

        world.now += 3_600_000;
        world.ok(everything);
        assert_eq!(counts(&world), [2, 0, 0]);
    }
}

#[test]
fn a_node_frees_only_its_own_checkpoints_and_no_more_than_it_needs() {
    let mut world = world();
    steps(&mut world, "a", 8);
    let node = world.find("a").node;
    let other = 3 - node;
    assert_eq!(world.state.spare_checkpoint_bytes(other, world.now), 0);
    assert_eq!(
        world.state.spare_checkpoint_bytes(node, world.now) / MIB,
        6 * 256
    );

    world.ok(ThinCheckpoints {
        node: other,
        bytes: u64::MAX,
    });
    world.ok(ThinCheckpoints {
        node,
        bytes: 500 * MIB,
    });
    assert_eq!(counts(&world), [6, 0, 0]);
}

#[test]
fn nothing_yields_beside_older_agents() {
    let mut world = world();
    world.state.features.remove(features::YIELDING_CHECKPOINTS);
    steps(&mut world, "a", 5);
    limit_count(&mut world, 5);

    let capture = world.capture_command("b", None);
    world.refused(capture);
    assert_eq!(try_step(&mut world, "a"), None);
    assert_eq!(counts(&world), [5, 0, 0]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2, ..ProptestConfig::default() })]

    #[test]
    fn the_vms_with_the_most_checkpoints_keep_the_cluster_within_its_bound(bursts in vec((0..3_usize, 10..40_usize), 11..14)) {
        let mut world = world();
        for vm in bursts.into_iter().flat_map(|(vm, count)| std::iter::repeat_n(vm, count)) {
            let mut unthinned = counts(&world);
            unthinned[vm] += 1;
            steps(&mut world, VMS[vm], 1);

            let after = counts(&world);
            prop_assert!(after.iter().sum::<usize>() as i64 <= MAX_CHECKPOINTS);
            if unthinned.iter().sum::<usize>() as i64 <= MAX_CHECKPOINTS {
                prop_assert_eq!(after, unthinned);
            }
            for (now, then) in after.into_iter().zip(unthinned) {
                prop_assert!(now == then || Some(then) == unthinned.into_iter().max());
            }
        }
    }
}

#[test]
fn a_diff_at_a_full_quota_thins_nothing() {
    let mut world = world();
    let checkpoints = steps(&mut world, "a", 8);
    limit_count(&mut world, 8);

    for (name, are_all_kept) in [("one", true), ("two", true), ("three", false)] {
        let mut fork = world.fork_command(ForkSource::Vm("a".into()), 1, Some(name));
        fork.settings = [("forkypig.temporary".into(), "diff".into())].into();
        world.carry_out(fork);
        let is_kept = |id| world.state.snapshots.contains_key(id);
        assert_eq!(checkpoints.iter().all(is_kept), are_all_kept, "{name}");
    }
}
