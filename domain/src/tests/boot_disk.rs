//! Tests for snapshots whose memory cannot be loaded, and for booting their disks.

use super::*;

/// A running VM `a` with the snapshot `s`, both on node 1. Then `nodes` get a QEMU of another series.
fn upgraded(nodes: &[NodeId]) -> World {
    let (mut world, ..) = World::with_snapshot();
    for &node in nodes {
        world.report_capacity(
            node,
            Capacity {
                qemu_version: "11.0.0".into(),
                ..capacity()
            },
        );
    }
    world.state.version = version::THIRD;
    world
        .state
        .features
        .extend([features::BOOT_DISK, features::RESUME_ANYWHERE].map(str::to_owned));
    world
}

fn fork(world: &mut World, boots_disk: bool) -> Fork {
    let source = ForkSource::Snapshot {
        snapshot: "s".into(),
        vm: None,
    };
    Fork {
        boots_disk,
        ..world.fork_command(source, 1, Some("copy"))
    }
}

fn change_snapshot(world: &mut World, change: impl FnOnce(&mut Snapshot)) {
    let id = *world.state.snapshots.keys().next().unwrap();
    change(Arc::make_mut(world.state.snapshots.get_mut(&id).unwrap()));
}

#[test]
fn the_refusal_offers_the_disk_only_with_the_feature() {
    let mut world = upgraded(&[1, 2]);
    let command = fork(&mut world, false);
    let reset = world.reset_command("a", Some("s"));
    for refusal in [world.wrong_state(command.clone()), world.wrong_state(reset)] {
        assert!(
            refusal.ends_with(&format!("needs QEMU 10.0.2; {BOOT_DISK_OFFER}")),
            "{refusal}"
        );
    }

    world.state.features.remove(features::BOOT_DISK);
    world.ok(command);
}

#[test]
fn a_node_that_can_load_the_memory_gets_the_fork_or_is_named() {
    let mut world = upgraded(&[1]);
    let command = fork(&mut world, false);
    let refusal = world.wrong_state(Fork {
        candidates: online([1]),
        ..command.clone()
    });
    assert!(refusal.contains("n2, which is offline"), "{refusal}");

    world.ok(command);
    assert_eq!(world.find("copy").node, 2);
}

#[test]
fn a_disk_boots_with_another_accelerator_or_processor() {
    for accelerator in [Accelerator::Tcg, Accelerator::Kvm] {
        let mut world = upgraded(&[]);
        let node = Arc::make_mut(world.state.nodes.get_mut(&1).unwrap());
        node.capacity = Some(Capacity {
            accelerators: vec![accelerator],
            processor: "another".into(),
            ..capacity()
        });
        change_snapshot(&mut world, |snapshot| {
            snapshot.content.as_mut().unwrap().accelerator = Accelerator::Kvm
        });

        let command = fork(&mut world, false);
        assert!(world.wrong_state(command).contains("KVM on a processor"));

        let command = fork(&mut world, true);
        let operation = world.begun(command);
        assert!(world.state.operations[&operation].boots_disk);
        assert_eq!(world.find("copy").own_bytes, memory_of_boot(256 * MIB));
    }
}

#[test]
fn a_snapshot_without_a_disk_says_so() {
    let mut world = upgraded(&[1, 2]);
    change_snapshot(&mut world, |snapshot| snapshot.spec.disk_bytes = 0);
    for boots_disk in [false, true] {
        let command = fork(&mut world, boots_disk);
        let refusal = world.wrong_state(command);
        assert!(
            refusal.contains("no disk to boot") && !refusal.contains(BOOT_DISK_OFFER),
            "{refusal}"
        );
    }
}

#[test]
fn boots_need_a_snapshot_and_their_whole_memory() {
    let mut world = upgraded(&[]);
    let command = fork(&mut world, true);
    assert_eq!(
        world.invalid(Fork {
            source: ForkSource::Vm("a".into()),
            ..command.clone()
        }),
        "bootDisk"
    );
    assert_eq!(
        world.invalid(Fork {
            paused: true,
            ..command.clone()
        }),
        "bootDisk"
    );

    let many = Fork {
        count: 40,
        placing: Placing::Spread,
        ..command
    };
    assert!(matches!(
        world.refused(many.clone()),
        Rejection::NoCapacity { .. }
    ));
    world.ok(Fork {
        boots_disk: false,
        ..many
    });
}

#[test]
fn a_suspended_vm_keeps_its_state_until_a_boot_succeeds() {
    let mut world = upgraded(&[1, 2]);
    let snapshot = world.suspended("a");
    world.ok(HoldSnapshot { snapshot, node: 2 });
    let resume = ResetVm {
        boots_disk: true,
        candidates: online([2]),
        ..world.reset_command("a", None)
    };

    let operation = world.begun(resume.clone());
    world.ok(ClaimResume { operation, node: 2 });
    world.ok(FailOperation {
        operation,
        reason: "no boot".into(),
        cancelled: false,
        cause: None,
    });
    assert_eq!(world.find("a").power, Power::Suspended);
    assert_eq!(world.find("a").source, VmSource::Snapshot(snapshot));

    let operation = OperationId(world.id());
    world.ok(ResetVm {
        operation,
        ..resume
    });
    world.ok(ClaimResume { operation, node: 2 });
    world.children(operation, &[(0, "")]);
    let vm = world.find("a");
    assert_eq!((vm.node, vm.phase), (2, Phase::Running));
    assert_eq!(vm.own_bytes, memory_of_boot(256 * MIB));
}

#[test]
fn only_the_marked_suspension_of_a_sandbox_boots() {
    let mut world = upgraded(&[]);
    let suspend = SuspendVm {
        operation: OperationId(world.id()),
        vm: "a".into(),
        mode: CaptureMode::Auto,
        expires_at: 60_000,
        boots_on_resume: true,
        is_rescue: false,
    };
    assert!(world.wrong_state(suspend.clone()).contains("sandbox"));

    let sandbox = Sandbox {
        pauses: true,
        timeout: 60_000,
        ..Sandbox::default()
    };
    let id = world.find("a").id;
    world.state.vms.change(&id, |vm| {
        Arc::make_mut(&mut vm.serving).sandbox = Some(sandbox)
    });
    for boots_on_resume in [true, false] {
        let operation = OperationId(world.id());
        world.ok(SuspendVm {
            operation,
            boots_on_resume,
            ..suspend.clone()
        });
        world.ready(operation);
        world.children(operation, &[(0, "")]);

        let resume = world.reset_command("a", None);
        let resume = world.begun(resume);
        assert_eq!(world.state.operations[&resume].boots_disk, boots_on_resume);
        world.children(resume, &[(0, "")]);
    }
}

/// A host with KVM. `processor` stands for its CPUID.
fn offering(processor: &str, features: &[&str]) -> Capacity {
    Capacity {
        accelerators: vec![Accelerator::Kvm, Accelerator::Tcg],
        processor: processor.into(),
        cpu_features: features.iter().copied().collect(),
        ..capacity()
    }
}

#[test]
fn any_host_with_the_guests_features_loads_it_and_a_refusal_names_what_is_missing() {
    let mut world = upgraded(&[]);
    world.state.features.insert("cpu-features".to_owned());
    change_snapshot(&mut world, |snapshot| {
        let content = snapshot.content.as_mut().unwrap();
        content.accelerator = Accelerator::Kvm;
        content.processor = "before".into();
        content.cpu_features = ["avx2", "rdseed"].into_iter().collect();
    });

    for node in [1, 2] {
        world.report_capacity(node, offering("before", &["avx2"]));
    }
    let command = fork(&mut world, false);
    let refusal = world.wrong_state(command);
    assert!(
        refusal.contains("KVM on a processor with rdseed"),
        "{refusal}"
    );

    world.report_capacity(2, offering("after", &["avx2", "rdseed", "amx-tile"]));
    let on = |world: &mut World, node: &str| Fork {
        placing: Placing::On(node.into()),
        ..fork(world, false)
    };
    let command = on(&mut world, "n1");
    let Rejection::NoCapacity { reasons, .. } = world.refused(command) else {
        panic!("n1 cannot take the fork");
    };
    assert_eq!(
        texts(&reasons),
        ["n1 lacks processor features that the guest has: rdseed"]
    );

    let command = on(&mut world, "n2");
    world.ok(command);
}
