//! Tests for restoring VMs after the loss of their node: which VMs, from which snapshot, and where.

use super::*;

/// Three nodes and a protected VM on the first. The second node also holds a snapshot of it.
fn world() -> (World, VmId, OperationId) {
    let mut world = World::new();
    world.join("n3");
    world.report_capacity(3, capacity());
    let mut create = world.vm("a");
    (create.node, create.ha, create.candidates) = (Some("n1".to_owned()), true, online(1..=3));
    world.ok(create);
    let id = world.find("a").id;
    world.report(id, Phase::Running);
    let operation = world.held_by(2);
    (world, id, operation)
}

impl World {
    /// Takes a snapshot of the VM that `node` also holds.
    fn held_by(&mut self, node: NodeId) -> OperationId {
        self.now += 1_000;
        let operation = self.capture("a", None);
        self.ready(operation);
        let snapshot = operation.snapshot();
        self.ok(TagSnapshot {
            snapshot: snapshot.to_string(),
            name: format!("s{}", self.now),
        });
        self.ok(HoldSnapshot { snapshot, node });
        operation
    }

    fn lose(&mut self, node: NodeId, rest: impl IntoIterator<Item = NodeId>) {
        self.now += 10_000;
        self.ok(RestoreVms {
            node,
            silent_for: 7_000,
            candidates: online(rest),
        });
    }

    fn protect(&mut self, ha: bool) {
        self.ok(ProtectVm {
            vm: "a".into(),
            snapshots: None,
            ha: Some(ha),
            candidates: online(1..=3),
        });
    }
}

#[test]
fn it_goes_on_where_its_newest_moment_is() {
    let (mut world, vm, first) = world();
    let before = world.find("a");
    assert!(world.state.would_restore(1, &online([2, 3])));
    world.lose(1, [2, 3]);
    let found = world.find("a");
    assert_eq!((found.id, found.node, found.boot), (vm, 2, before.boot + 1));
    assert_eq!(found.source, VmSource::Snapshot(first.snapshot()));
    assert_eq!((found.phase, found.power), (Phase::Pending, Power::Running));
    assert_eq!(found.ha, Ha::Restore);
    let restored = found.restored.clone().unwrap();
    assert_eq!((restored.from, restored.snapshot), (1, first.snapshot()));
    // The node was last heard of 3 s after the snapshot, and 7 s before it was given up.
    assert_eq!((restored.lost(), restored.at), (3_000, world.now));
    let left = &world.state.tombstones[&ObjectId::Left(vm)];
    assert_eq!(left.nodes, [1].into());
    assert!(!world.state.would_restore(1, &online([2, 3])));
    // Reports from the old node are ignored.
    let said = world.apply(ReportVms {
        node: 1,
        reports: vec![report(vm, before.boot, Phase::Failed)],
    });
    assert!(said.is_ok());
    assert_eq!(world.find("a").phase, Phase::Pending);
    world.report(vm, Phase::Running);

    // The newest snapshot is used, on whichever node it is. Nodes that still have files of the VM are excluded.
    let second = world.held_by(3);
    world.lose(2, [1, 3]);
    let found = world.find("a");
    assert_eq!(
        (found.node, found.source),
        (3, VmSource::Snapshot(second.snapshot()))
    );
    world.report(vm, Phase::Running);
    world.lose(3, [1, 2]);
    assert_eq!(
        world.find("a").node,
        3,
        "both other nodes still have files of the VM"
    );
    world.ok(Purged {
        node: 1,
        objects: vec![ObjectId::Left(vm)],
    });
    world.lose(3, [1, 2]);
    assert_eq!(world.find("a").node, 1);
}

#[test]
fn only_what_is_meant_and_can_be_is_restored() {
    let (world, vm, _) = world();
    let with = |change: &dyn Fn(&mut World)| {
        let mut world = World {
            state: world.state.clone(),
            by: world.by.clone(),
            ..World::new()
        };
        (world.now, world.last_id) = (1_000_000, 10_000);
        change(&mut world);
        world.lose(1, [2, 3]);
        world.find("a").node
    };
    assert_eq!(with(&|_| {}), 2);
    assert_eq!(with(&|world| world.protect(false)), 1);
    // The node has not confirmed yet that its watchdog guards the VM.
    let rearm = |world: &mut World| {
        world.protect(false);
        world.protect(true);
    };
    assert_eq!(with(&rearm), 1);
    let guarded_by = |node| {
        with(&|world| {
            rearm(world);
            let vms = vec![vm];
            world.ok(GuardVms { node, vms });
        })
    };
    assert_eq!((guarded_by(1), guarded_by(2)), (2, 1));
    let phase = |phase| with(&|world| world.report(vm, phase));
    assert_eq!((phase(Phase::Failed), phase(Phase::Stopped)), (1, 1));
    assert_eq!(phase(Phase::Restarting), 2);
    let stop = |world: &mut World| {
        world.power("a", PowerAction::ForceStop).unwrap();
    };
    assert_eq!(with(&stop), 1);
    let cordon = |world: &mut World| {
        world.ok(CordonNode {
            node: "n2".into(),
            schedulable: false,
        });
    };
    assert_eq!(with(&cordon), 1, "no other node holds the snapshot");
}

#[test]
fn nothing_to_change_is_no_change() {
    let (mut world, ..) = world();
    let nothing = ProtectVm {
        vm: "a".into(),
        snapshots: None,
        ha: None,
        candidates: online(1..=3),
    };
    assert_eq!(world.invalid(nothing), "snapshots");
}

#[test]
fn what_was_being_done_to_it_has_ended() {
    let (mut world, vm, moment) = world();
    let captured = world.capture("a", Some("later"));
    let forked = world.fork("a", 1, None);
    world.lose(1, [2, 3]);
    for operation in [captured, forked] {
        let state = &world.state.operations[&operation].state;
        assert!(
            matches!(state, OperationState::Failed { reason, .. } if reason.contains("was lost")),
            "{state:?}"
        );
    }
    assert_eq!(world.find("a").node, 2);
    // The VM can be captured again on its new node.
    world.report(vm, Phase::Running);
    assert_eq!(
        world.find("a").source,
        VmSource::Snapshot(moment.snapshot())
    );
    world.capture("a", None);
}

#[test]
fn a_restore_ends_an_open_reset() {
    let (mut world, _, moment) = world();
    world.state.version = version::THIRD;
    world.state.features = features::supported().clone();
    let reset = world.reset_command("a", Some(&moment.snapshot().to_string()));
    world.begun(reset);
    assert!(world.find("a").is_going_back);

    world.lose(1, [2, 3]);
    let restored = world.find("a");
    assert_eq!(restored.node, 2);
    assert!(!restored.is_going_back);
}

#[test]
fn a_vm_that_is_lost_on_arrival_continues_from_the_snapshot_of_its_move() {
    let (mut world, vm, _) = world();
    world.state.version = version::THIRD;
    world.state.features = features::supported().clone();
    world.now += 1_000;
    let command = world.move_command("a", Some("n3"));
    let operation = world.begun(MoveVm {
        candidates: online(1..=3),
        ..command
    });
    world.arrive(operation, 3, true);
    world.cleared(vm, 1);

    world.lose(3, [1, 2]);

    let restored = world.find("a");
    assert_eq!(restored.node, 1);
    assert_eq!(restored.source, VmSource::Snapshot(operation.snapshot()));
    assert!(world.state.snapshots.contains_key(&operation.snapshot()));
}

#[test]
fn what_it_could_be_restored_from_is_known() {
    let (mut world, vm, first) = world();
    let point = |world: &World| {
        let vm = &world.state.vms[&vm];
        world.state.restore_point(vm).map(|snapshot| snapshot.id)
    };
    assert_eq!(point(&world), Some(first.snapshot()));
    let second = world.capture("a", None);
    world.ready(second);
    assert_eq!(
        point(&world),
        Some(first.snapshot()),
        "only its own node holds the newer snapshot"
    );
    world.ok(HoldSnapshot {
        snapshot: second.snapshot(),
        node: 3,
    });
    assert_eq!(point(&world), Some(second.snapshot()));
}

#[test]
fn a_restored_vm_keeps_the_size_that_its_quota_counts() {
    let mut world = World::upgraded();
    let mut create = world.vm("a");
    create.node = Some("n1".to_owned());
    create.ha = true;
    create.spec.maxima = Some(create.spec.size());
    world.run(create);
    world.held_by(2);

    let size = Size {
        cpus: 1,
        memory_bytes: 128 * MIB,
    };
    world.ok(ResizeVm {
        vm: "a".into(),
        size,
        ..ResizeVm::default()
    });
    world.lose(1, [2]);

    let restored = world.find("a");
    assert_eq!((restored.node, restored.spec.size()), (2, size));
}

#[test]
fn high_availability_alone_brings_a_schedule_with_two_copies() {
    let schedule = |every, replicas| Schedule {
        every,
        keep: 3,
        replicas,
    };
    let mut world = World::upgraded();
    // The request must not depend on a second node that is online now.
    let create = CreateVm {
        ha: true,
        node: Some("n1".into()),
        candidates: online([1]),
        ..world.vm("b")
    };
    world.ok(create);
    assert_eq!(world.find("b").schedule, Some(schedule(60_000, 2)));

    world.running("a");
    let hourly = Some(ScheduleChange::Follow(schedule(3_600_000, 1)));
    for (snapshots, ha, expected) in [
        (hourly, None, Some(schedule(3_600_000, 1))),
        (None, Some(true), Some(schedule(3_600_000, 2))),
        (hourly, None, Some(schedule(3_600_000, 2))),
        (Some(ScheduleChange::Stop), Some(true), None),
        (None, Some(false), None),
        (None, Some(true), Some(schedule(60_000, 2))),
    ] {
        world.ok(ProtectVm {
            vm: "a".into(),
            snapshots,
            ha,
            candidates: online(1..=2),
        });
        assert_eq!(world.find("a").schedule, expected);
    }
}
