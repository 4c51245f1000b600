//! Tests for restored states.

use super::*;

const HOUR: Millis = 3_600_000;

fn made(at: Millis) -> u128 {
    u128::from(at) << 80 | 7
}

#[test]
fn a_state_that_was_put_back_lets_nobody_in_by_what_it_may_have_forgotten() {
    let mut world = World::new();
    let certificate = |id, name: &str| IssueCertificate {
        id: CertificateId(id),
        name: name.into(),
        owner: name.into(),
        role: Role::Admin,
        expires_at: 100 * HOUR,
        authority: [1; 32],
        replace: false,
    };
    world.ok(certificate(1, "ann"));
    world.ok(certificate(2, "bob"));
    world.ok(RevokeCertificate {
        certificate: "bob".into(),
    });
    world.ok(CreateToken {
        id: TokenId(3),
        key_hash: [3; 32],
        expires_at: 100 * HOUR,
        authority: [1; 32],
        is_ephemeral: false,
    });
    let (numbers, before) = (world.state.next_node, world.now);
    let mut kept = world.state.clone();
    kept.restore_backup(2 * HOUR, Users::Keep);
    assert!(kept.tokens.is_empty(), "the tokens may have been used");
    assert_eq!(kept.certificates, world.state.certificates);

    world.state.restore_backup(2 * HOUR, Users::Revoke);
    check(&world.state).unwrap();
    let revoked = |id| world.state.certificates[&CertificateId(id)].revoked_at;
    assert_eq!((revoked(1), revoked(2)), (Some(2 * HOUR), Some(before)));

    let number = world.state.admit(2 * HOUR, None, "n3", "h3:1").unwrap();
    assert!(number > numbers + 500, "nodes may have joined since");
    let taken = world.state.admit(2 * HOUR, None, "n3", "h4:1");
    assert!(matches!(taken, Err(Rejection::NameTaken { .. })));
    // A node that joined after the restored state returns with its own number.
    let early = world.state.admit(2 * HOUR, Some(numbers), "n4", "h4:1");
    assert_eq!(early, Ok(numbers));
    let late = world.state.admit(2 * HOUR, Some(number + 9), "n5", "h5:1");
    assert_eq!(late, Ok(number + 9));
    check(&world.state).unwrap();
    assert_eq!(world.state.next_node, number + 10);
}

#[test]
fn what_was_made_since_is_known_by_its_id() {
    let mut world = World::new();
    world.now = 5 * HOUR;
    world.running("a");
    assert_eq!(world.state.newest(), 5 * HOUR);
    world.state.restore_backup(7 * HOUR, Users::Keep);
    let forgotten = world.state.forgotten.clone().unwrap();
    for (at, since, older) in [
        (4 * HOUR, false, true),
        (5 * HOUR - 1_000, true, true),
        (6 * HOUR, true, true),
        (7 * HOUR, true, true),
        (7 * HOUR + 1, false, false),
    ] {
        let id = made(at);
        assert_eq!(
            (forgotten.contains(id), forgotten.is_older(id)),
            (since, older)
        );
    }
    // After a second restore, the first lost period is still recorded.
    world.now = 8 * HOUR;
    world.running("b");
    world.state.restore_backup(9 * HOUR, Users::Keep);
    let both = world.state.forgotten.clone().unwrap();
    assert!(both.contains(made(6 * HOUR)) && both.contains(made(9 * HOUR)));
}

#[test]
fn a_fork_that_was_under_way_is_not_given_up_before_its_node_is_back() {
    let mut world = World::new();
    world.running("a");
    let fork = world.fork("a", 2, None);
    let capture = world.capture("a", Some("s"));
    let expiry = |world: &World, id| world.state.operations[&id].expires_at;
    let before = expiry(&world, capture);
    world.state.recover(2 * HOUR, Users::Keep);
    check(&world.state).unwrap();
    assert!(
        expiry(&world, fork) > 10 * HOUR,
        "its children may be running"
    );
    assert_eq!(expiry(&world, capture), before);
}

/// A cluster with the running VM `a` on node 1.
fn with_vm() -> (World, VmId) {
    let mut world = World::upgraded();
    world.by = Actor::cluster();
    let mut command = world.vm("a");
    command.candidates = online([1]);
    let id = world.run(command);
    (world, id)
}

fn restore(world: &mut World) {
    world.now = 2 * HOUR;
    world.state.restore_backup(world.now, Users::Keep);
    check(&world.state).unwrap();
    let stored = codec::encode_state(&world.state);
    assert_eq!(codec::decode_state(&stored).unwrap(), world.state);
}

/// Restores `backup` on a node whose log has the world's present state.
fn restore_beside_log(world: &mut World, backup: State) {
    let log = std::mem::replace(&mut world.state, backup);
    restore(world);
    world.state.compare_with_log(&log);
}

fn hardware_of(spec: &VmSpec) -> FoundHardware {
    FoundHardware {
        cpus: spec.cpus,
        memory_bytes: spec.memory_bytes,
        has_maxima: false,
        disk_bytes: spec.disk_bytes,
        has_other_layers: false,
    }
}

fn follow_with_nothing(world: &mut World) {
    for node in Vec::from_iter(world.state.nodes.keys().copied()) {
        follow(world, node, &[]);
    }
}

fn follow(world: &mut World, node: NodeId, vms: &[(VmId, u64, FoundCondition)]) {
    let hardware = hardware_of(&world.find("a").spec);
    let vms = vms.iter().map(|&(id, boot, condition)| {
        (
            id,
            FoundVm {
                boot,
                condition,
                hardware,
            },
        )
    });
    world.ok(ReportHost {
        node,
        vms: vms.collect(),
        ..Default::default()
    });
}

fn suspend(world: &mut World) {
    let operation = OperationId(world.id());
    world.ok(SuspendVm {
        operation,
        vm: "a".into(),
        mode: CaptureMode::Auto,
        expires_at: HOUR,
        boots_on_resume: false,
        is_rescue: false,
    });
    world.ready(operation);
    world.children(operation, &[(0, "")]);
}

fn conflicts(world: &World) -> String {
    world.state.open_conflicts(&world.by, world.now).join("\n")
}

#[test]
fn a_vm_that_was_resumed_since_keeps_running() {
    let (mut world, id) = with_vm();
    suspend(&mut world);
    let found = FoundVm {
        boot: 2,
        condition: FoundCondition::Running,
        hardware: hardware_of(&world.find("a").spec),
    };
    restore(&mut world);
    let dry_run = world.state.conflicts_with_host(1, &[(id, found)].into());
    assert!(dry_run[0].contains("was resumed"), "{dry_run:?}");

    follow(&mut world, 1, &[(id, 2, FoundCondition::Running)]);
    assert_eq!(
        (world.find("a").power, world.find("a").boot),
        (Power::Running, 2)
    );
    assert_eq!(conflicts(&world), "");
}

#[test]
fn the_newest_host_gets_the_vm_in_any_order_of_reports() {
    use FoundCondition::*;
    for (left, boot, newest) in [
        (Held, 1, Running),
        (Frozen, 2, Frozen),
        (Suspended, 3, Stopped),
        (Ended, 2, Paused),
    ] {
        for order in [[1, 2], [2, 1]] {
            let (mut world, id) = with_vm();
            restore(&mut world);
            for node in order {
                let found = if node == 1 {
                    (id, 1, left)
                } else {
                    (id, boot, newest)
                };
                follow(&mut world, node, &[found]);
            }
            assert_eq!((world.find("a").node, world.find("a").boot), (2, boot));
            assert!(world.state.has_remains(1, id) && !world.state.has_remains(2, id));
            assert_eq!(conflicts(&world), "");
        }
    }
}

#[test]
fn a_vm_without_a_live_guest_waits_for_all_nodes() {
    let (mut world, id) = with_vm();
    suspend(&mut world);
    restore(&mut world);
    follow(&mut world, 1, &[(id, 1, FoundCondition::Suspended)]);
    let refusal = world.power("a", PowerAction::Stop).unwrap_err();
    assert!(refusal.to_string().contains("removed: n2"), "{refusal}");

    world.ok(DeleteNode {
        node: "n2".into(),
        force: true,
    });
    assert_eq!(world.find("a").power, Power::Suspended);
    assert_eq!(conflicts(&world), "");
}

#[test]
fn a_newer_suspension_keeps_its_files_until_a_user_decides() {
    let (mut world, id) = with_vm();
    world.now = HOUR / 2;
    suspend(&mut world);
    restore(&mut world);
    follow(&mut world, 1, &[(id, 2, FoundCondition::Suspended)]);
    follow(&mut world, 2, &[]);
    assert!(conflicts(&world).contains("suspended after the backup"));
    assert!(world.state.kept_period(2).unwrap().contains(made(1)));

    world.power("a", PowerAction::Start).unwrap();
    assert_eq!((world.find("a").boot, &world.find("a").disk), (3, &None));
    assert!(!world.state.kept_period(2).unwrap().contains(made(1)));
}

#[test]
fn a_suspension_that_a_power_failure_has_cut_short_is_no_newer_suspension() {
    let (mut world, id) = with_vm();
    world.state.vms.change(&id, |vm| vm.phase = Phase::Failed);
    restore(&mut world);
    follow(&mut world, 1, &[(id, 1, FoundCondition::Suspended)]);
    follow(&mut world, 2, &[]);

    let vm = world.find("a");
    assert_eq!((vm.power, vm.phase), (Power::Running, Phase::Failed));
    assert_eq!(conflicts(&world), "");
}

#[test]
fn a_second_live_guest_is_reported_and_not_ended() {
    let (mut world, id) = with_vm();
    restore(&mut world);
    follow(&mut world, 1, &[(id, 2, FoundCondition::Running)]);
    follow(&mut world, 2, &[(id, 1, FoundCondition::Running)]);
    assert!(world.state.may_have_forgotten(id, 2));
    assert!(conflicts(&world).contains("n2 has it too"));
    follow(&mut world, 2, &[]);
    assert_eq!(conflicts(&world), "");
}

#[test]
fn an_open_fork_keeps_its_children_and_starts_none_again() {
    let (mut world, id) = with_vm();
    let fork = world.fork("a", 2, None);
    world.drain("n1");
    restore(&mut world);
    assert!(!world.state.has_operation(id) && world.state.nodes[&1].drain.is_none());

    follow(&mut world, 1, &[]);
    follow(
        &mut world,
        2,
        &[(fork.child(0), 1, FoundCondition::Running)],
    );
    assert_eq!(world.state.vms[&fork.child(0)].phase, Phase::Running);
    assert_eq!(world.state.vms[&fork.child(1)].phase, Phase::Failed);
}

#[test]
fn nothing_expires_until_its_lifetime_is_set_again() {
    let lease = LeaseId(5);
    for life in [Life::Until(HOUR), Life::Leased(lease)] {
        let (mut world, id) = with_vm();
        world.publish_snapshot("a", "s");
        world.ok(CreateLease {
            id: lease,
            ttl: HOUR,
        });
        let set = |world: &mut World, life| {
            for object in [ObjectName::Vm("a".into()), ObjectName::Snapshot("s".into())] {
                world.ok(SetLife { object, life });
            }
        };
        set(&mut world, life);
        restore(&mut world);
        world.ok(Expire);
        assert_eq!(conflicts(&world).matches("fpagent keep").count(), 2);

        set(&mut world, Life::Until(3 * HOUR));
        let overdue = world.state.overdue(3 * HOUR);
        assert_eq!((overdue.vms, overdue.snapshots.len()), (vec![id], 1));
    }
}

#[test]
fn a_newer_node_counts_as_removed_only_after_its_removal() {
    let (mut world, _) = with_vm();
    let backup = world.state.clone();
    let node = world.join("n3");
    Arc::make_mut(world.state.nodes.get_mut(&node).unwrap()).start_by = None;
    let newer = std::mem::replace(&mut world.state, backup);
    restore(&mut world);
    assert!(!world.state.was_removed(node));

    world.state.compare_with_log(&newer);
    assert!(world.state.awaits_report(node));
    world.ok(DeleteNode {
        node: "n3".into(),
        force: true,
    });
    assert!(world.state.was_removed(node));
}

#[test]
fn a_suspension_is_found_after_a_drain_and_missed_after_its_replacement() {
    for is_replaced in [false, true] {
        let (mut world, _) = with_vm();
        suspend(&mut world);
        let source = world.find("a").source.snapshot().unwrap();
        restore(&mut world);
        follow(&mut world, 1, &[]);
        let snapshots = Vec::from_iter((!is_replaced).then_some(source));
        world.ok(ReportHost {
            node: 2,
            snapshots,
            ..Default::default()
        });

        assert_eq!(world.state.snapshots[&source].is_lost(), is_replaced);
        assert_eq!(conflicts(&world).contains("found on no node"), is_replaced);
    }
}

#[test]
fn a_vm_keeps_the_sizes_that_it_got_since() {
    for (boot, cpus) in [(1, None), (2, Some(7))] {
        let (mut world, id) = with_vm();
        let before = world.find("a").spec.clone();
        restore(&mut world);

        let hardware = FoundHardware {
            cpus: 7,
            disk_bytes: 4 * before.disk_bytes,
            ..hardware_of(&before)
        };
        let found = FoundVm {
            boot,
            condition: FoundCondition::Stopped,
            hardware,
        };
        world.ok(ReportHost {
            node: 1,
            vms: [(id, found)].into(),
            ..Default::default()
        });

        // Within its boot, the backup's CPUs are a change that awaits the next one.
        let spec = world.find("a").spec.clone();
        assert_eq!(
            (spec.cpus, spec.disk_bytes),
            (cpus.unwrap_or(before.cpus), hardware.disk_bytes)
        );
    }
}

#[test]
fn a_suspension_without_a_record_is_current_only_if_the_log_says_so() {
    for (logged, conflict) in [
        (Logged::Unchanged, ""),
        (Logged::Changed, "was found on no node"),
        (Logged::Unknown, "may have newer"),
    ] {
        let (mut world, _) = with_vm();
        suspend(&mut world);
        let backup = world.state.clone();
        if logged == Logged::Changed {
            world.resumed("a");
            suspend(&mut world);
        }

        if logged == Logged::Unknown {
            restore(&mut world);
        } else {
            restore_beside_log(&mut world, backup);
        }
        let snapshots = Vec::from_iter(world.state.snapshots.keys().copied());
        world.ok(ReportHost {
            node: 1,
            snapshots,
            ..Default::default()
        });
        follow_with_nothing(&mut world);

        let listed = conflicts(&world);
        assert!(
            listed.contains(conflict) && listed.is_empty() == conflict.is_empty(),
            "{logged:?}: {listed}"
        );
        assert_eq!(
            world.state.blocking_gap(&world.find("a")).is_some(),
            logged == Logged::Changed
        );
    }
}

#[test]
fn a_disk_that_was_moved_before_the_backup_is_not_missing() {
    let (mut world, id) = with_vm();
    world.power("a", PowerAction::Stop).unwrap();
    world.report(id, Phase::Stopped);
    world.state.vms.change(&id, |vm| vm.disk = Some(Vec::new()));

    let backup = world.state.clone();
    restore_beside_log(&mut world, backup);
    assert!(world.state.conflicts_with_host(1, &[].into()).is_empty());
    follow_with_nothing(&mut world);
    assert_eq!(conflicts(&world), "");
}

#[test]
fn the_steps_since_the_backup_are_one_line_of_the_log() {
    let (mut world, id) = with_vm();
    world.state.vms.change(&id, |vm| {
        vm.spec.checkpoints = CheckpointLimits {
            count: 3,
            bytes: MIB,
            is_off: false,
        }
    });
    restore(&mut world);
    follow(&mut world, 1, &[(id, 1, FoundCondition::Running)]);

    let trail = world.find("a").trail.clone().unwrap();
    assert_eq!(trail.steps(), 1);
    assert!(
        trail.gaps[0]
            .step
            .command
            .contains("after the restored backup")
    );
}

#[test]
fn a_running_map_does_not_run_again() {
    let (mut world, _) = with_vm();
    let command = world.map_of(ForkSource::Vm("a".into()));
    world.ok(command);
    let backup = world.state.clone();
    restore(&mut world);

    assert!(
        world
            .state
            .maps
            .values()
            .all(|map| matches!(map.state, MapState::Failed { .. }))
    );
    assert!(
        backup
            .conflicts_with_restored(&world.state)
            .iter()
            .any(|line| line.starts_with("map "))
    );
}

#[test]
fn a_node_with_a_newer_vm_stays_until_that_is_gone() {
    let (mut world, _) = with_vm();
    restore(&mut world);
    follow(&mut world, 2, &[(VmId(77), 1, FoundCondition::Running)]);
    follow(&mut world, 1, &[]);

    let removal = DeleteNode {
        node: "n2".into(),
        force: false,
    };
    world.refused_with(removal.clone(), "which the restored backup lacks");
    assert!(conflicts(&world).contains("node n2 has VMs or volumes"));

    follow(&mut world, 2, &[]);
    world.ok(removal);
}

#[test]
fn a_vm_is_not_moved_without_what_the_backup_lacks() {
    for (condition, has_other_layers, refusal) in [
        (
            FoundCondition::Suspended,
            false,
            "only its node has its memory",
        ),
        (FoundCondition::Running, true, "has other layers"),
    ] {
        let (mut world, id) = with_vm();
        restore(&mut world);
        let hardware = FoundHardware {
            has_other_layers,
            ..hardware_of(&world.find("a").spec)
        };
        let vms = [(
            id,
            FoundVm {
                boot: 1,
                condition,
                hardware,
            },
        )]
        .into();
        world.ok(ReportHost {
            node: 1,
            vms,
            ..Default::default()
        });
        follow_with_nothing(&mut world);

        let command = MoveVm {
            operation: OperationId(world.id()),
            vm: "a".into(),
            node: None,
            candidates: online([1, 2]),
            expires_at: 3 * HOUR,
        };
        world.refused_with(command, refusal);
        assert!(conflicts(&world).starts_with("VM a "));
    }
}

#[test]
fn a_disk_that_was_moved_since_is_found_by_the_log() {
    let (mut world, id) = with_vm();
    let backup = world.state.clone();
    world.power("a", PowerAction::Stop).unwrap();
    world.report(id, Phase::Stopped);
    let command = MoveVm {
        operation: OperationId(world.id()),
        vm: "a".into(),
        node: None,
        candidates: online([1, 2]),
        expires_at: HOUR,
    };
    let operation = world.begun(command);
    world.ok(Arrive {
        operation,
        node: 2,
        content: None,
        disk: Some(Vec::new()),
    });

    restore_beside_log(&mut world, backup);
    follow_with_nothing(&mut world);
    assert_eq!(
        (world.find("a").node, world.find("a").phase),
        (2, Phase::Stopped)
    );
    assert_eq!(conflicts(&world), "");
}

#[test]
fn a_snapshot_keeps_the_name_that_it_got_since() {
    let (mut world, _) = with_vm();
    suspend(&mut world);
    let snapshot = world.find("a").source.snapshot().unwrap();
    let backup = world.state.clone();
    world.ok(TagSnapshot {
        snapshot: snapshot.to_string(),
        name: "gold".into(),
    });

    restore_beside_log(&mut world, backup.clone());
    assert_eq!(
        world.state.snapshots[&snapshot].name.as_deref(),
        Some("gold")
    );
    assert!(
        backup
            .conflicts_with_restored(&world.state)
            .iter()
            .any(|line| line.contains("is kept as gold"))
    );
}

#[test]
fn a_snapshot_that_got_a_lifetime_since_is_kept() {
    let (mut world, _) = with_vm();
    suspend(&mut world);
    let snapshot = world.find("a").source.snapshot().unwrap();
    let backup = world.state.clone();
    Arc::make_mut(world.state.snapshots.get_mut(&snapshot).unwrap()).life = Life::Until(9 * HOUR);

    restore_beside_log(&mut world, backup);
    assert!(world.state.snapshots[&snapshot].is_named());
}
