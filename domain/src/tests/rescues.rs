//! Tests for the limits of what the cluster does to save VMs. The simulation's directed scenarios test the rescues
//! themselves.

use super::*;

/// The running VM `a` is on `n1`.
fn world(group: Option<&str>) -> World {
    let mut world = World::upgraded();
    add(&mut world, "a", group);
    world
}

fn add(world: &mut World, name: &str, group: Option<&str>) {
    let create = CreateVm {
        node: Some("n1".into()),
        group: group.map(Into::into),
        ..world.vm(name)
    };
    world.run(create);
}

fn stop(world: &mut World, name: &str) {
    world.power(name, PowerAction::Stop).unwrap();
    world.report(world.find(name).id, Phase::Stopped);
}

fn leave(world: &mut World) {
    world.ok(DrainNode {
        node: "n1".into(),
        voters: Vec::new(),
        silent: Vec::new(),
        force: true,
        rest: false,
        deadline: Some(world.now + 60_000),
    });
}

fn moving(world: &mut World, vm: &str) -> MoveVm {
    MoveVm {
        operation: OperationId(world.id()),
        vm: vm.into(),
        node: None,
        candidates: online([1, 2]),
        expires_at: world.now + 60_000,
    }
}

fn move_disk(world: &mut World, vm: &str) {
    let command = moving(world, vm);
    let operation = world.begun(command);
    world.ok(Arrive {
        operation,
        node: 2,
        content: None,
        disk: None,
    });
}

fn limit_snapshots(world: &mut World, count: u64) {
    world.state.quotas.insert(
        "ann".into(),
        Quota {
            snapshots: Some(count),
            ..Quota::default()
        },
    );
}

fn secure(world: &mut World, snapshot: SnapshotId, node: NodeId) {
    world.ok(SecureSnapshot {
        snapshot,
        node,
        checksums: Checksums {
            layers: vec![1],
            ..Checksums::default()
        },
    });
}

#[test]
fn a_quota_stops_a_move_unless_the_node_is_drained() {
    let mut world = world(None);
    limit_snapshots(&mut world, 0);
    let command = moving(&mut world, "a");
    assert!(matches!(
        world.refused(command.clone()),
        Rejection::OverQuota { .. }
    ));

    world.drain("n1");
    world.ok(command);
}

#[test]
fn a_node_without_memory_takes_a_stopped_vm_but_no_running_one() {
    let mut world = world(None);
    world.report_capacity(
        2,
        Capacity {
            memory_bytes: MIB,
            ..capacity()
        },
    );
    leave(&mut world);
    let command = moving(&mut world, "a");
    assert!(matches!(
        world.refused(command),
        Rejection::NoCapacity { .. }
    ));

    stop(&mut world, "a");
    move_disk(&mut world, "a");
}

#[test]
fn a_split_group_starts_only_when_it_is_together_again() {
    let mut world = world(Some("app"));
    add(&mut world, "b", Some("app"));
    stop(&mut world, "a");
    leave(&mut world);
    let early = moving(&mut world, "a");
    world.refused_with(early, "is in group");

    stop(&mut world, "b");
    move_disk(&mut world, "a");
    world.ok(CordonNode {
        node: "n1".into(),
        schedulable: true,
    });
    for vm in ["a", "b"] {
        world.refused_with(
            SetPower {
                vm: vm.into(),
                action: PowerAction::Start,
            },
            "n1 and n2",
        );
    }

    move_disk(&mut world, "b");
    world.power("a", PowerAction::Start).unwrap();
}

#[test]
fn a_schedule_continues_with_a_full_quota_but_does_not_grow() {
    let mut world = world(None);
    let vm = world.find("a").id;
    let schedule = Schedule {
        every: 10_000,
        keep: 100,
        replicas: 1,
    };
    world.ok(ProtectVm {
        vm: "a".into(),
        ha: None,
        snapshots: Some(ScheduleChange::Follow(schedule)),
        candidates: online([1, 2]),
    });
    limit_snapshots(&mut world, 1);

    let mut taken = Vec::new();
    for _ in 0..6 {
        let operation = OperationId(world.id());
        world.ok(TakeScheduled {
            operation,
            vm,
            node: 1,
            candidates: online([1, 2]),
            expires_at: Millis::MAX,
        });
        world.ready(operation);
        secure(&mut world, operation.snapshot(), 1);
        taken.push(operation.snapshot());
        world.now += schedule.every;
    }
    assert!(world.state.snapshots.keys().eq(&taken[4..]));

    let tag = TagSnapshot {
        snapshot: taken[5].to_string(),
        name: "kept".into(),
    };
    assert!(matches!(
        world.refused(tag.clone()),
        Rejection::OverQuota { .. }
    ));
    limit_snapshots(&mut world, 2);
    world.ok(tag);
}

#[test]
fn a_copy_counts_once_its_own_node_has_synced_it() {
    let mut world = world(None);
    let operation = world.capture("a", Some("gold"));
    let snapshot = operation.snapshot();
    world.ready(operation);
    world.ok(HoldSnapshot { snapshot, node: 2 });

    for (node, copies) in [(2, 1), (1, 2)] {
        assert!(!world.state.is_dispensable(2, &[1, 2].into()));
        secure(&mut world, snapshot, node);
        assert_eq!(world.state.snapshots[&snapshot].copies_on_disk(), copies);
    }
    assert!(world.state.is_dispensable(2, &[1, 2].into()));
}

#[test]
fn a_departure_does_not_shorten_the_life_of_a_sandbox() {
    let mut world = World::upgraded();
    let mut command = CreateVm {
        node: Some("n1".into()),
        ..world.vm("a")
    };
    Arc::make_mut(&mut command.serving).sandbox = Some(Sandbox {
        timeout: 3_600_000,
        retention: Some(1_000),
        ..Sandbox::default()
    });
    let id = world.run(command);
    let ends_at = world.state.sandbox(id).unwrap().ends_at;

    leave(&mut world);
    world.suspended("a");
    assert_eq!(world.find("a").life, Life::Until(ends_at + 1_000));
}

#[test]
fn no_vm_resumes_on_a_node_that_races_against_its_deadline() {
    let mut world = world(None);
    world.ok(CordonNode {
        node: "n2".into(),
        schedulable: false,
    });
    leave(&mut world);
    world.suspended("a");
    let mut resume = world.reset_command("a", None);

    resume.candidates = online([1]);
    world.refused(resume.clone());
    resume.candidates = online([1, 2]);
    world.ok(resume);
    assert_eq!(world.find("a").node, 2);
}

#[test]
fn a_protected_vm_fails_over_from_a_lost_successor() {
    let mut world = world(None);
    world.by = Actor::cluster();
    let id = world.find("a").id;
    world.state.vms.change(&id, |vm| vm.ha = Ha::Restore);
    leave(&mut world);
    let snapshot = world.suspended(&id.to_string());
    secure(&mut world, snapshot, 1);
    world.ok(HoldSnapshot { snapshot, node: 2 });
    let image = world.state.vms[&id].spec.image;
    world.ok(ReportImage { image, node: 2 });

    // The removal prefers a node without a cordon, and cannot know that it is offline.
    let lost = world.join("n9");
    world.report_capacity(lost, capacity());
    for node in world
        .state
        .nodes
        .values_mut()
        .filter(|node| node.id != lost)
    {
        Arc::make_mut(node).schedulable = false;
    }
    world.ok(DeleteNode {
        node: "n1".into(),
        force: true,
    });
    assert_eq!(world.state.vms[&id].node, lost);

    world.ok(RestoreVms {
        node: lost,
        silent_for: 0,
        candidates: online([2]),
    });
    assert_eq!(
        (world.state.vms[&id].node, world.state.vms[&id].power),
        (2, Power::Running)
    );
}

#[test]
fn a_clock_that_was_ahead_stops_no_schedule_and_misleads_no_failover() {
    let mut world = world(None);
    let id = world.find("a").id;
    let schedule = Schedule {
        every: 10_000,
        keep: 1,
        replicas: 1,
    };
    world
        .state
        .vms
        .change(&id, |vm| vm.schedule = Some(schedule));

    let right = world.now;
    let mut taken = Vec::new();
    for now in [right + 86_400_000, right + 20_000] {
        world.now = now;
        assert_eq!(world.state.snapshots_due(1, now, 1, &[].into()), [id]);
        let command = TakeScheduled {
            operation: OperationId(world.id()),
            vm: id,
            node: 1,
            candidates: online([1]),
            expires_at: u64::MAX,
        };
        let operation = world.begun(command);
        taken.push(operation.snapshot());
        if taken.len() == 2 {
            assert!(
                world.state.snapshots[&taken[0]].created_at
                    < world.state.snapshots[&taken[1]].created_at
            );
        }
        world.ready(operation);
        secure(&mut world, operation.snapshot(), 1);
    }
    assert_eq!(
        Vec::from_iter(world.state.snapshots.keys().copied()),
        [taken[1]]
    );
}
