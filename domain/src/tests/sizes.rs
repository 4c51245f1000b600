//! Tests for processors and memory that change within a VM's maxima.

use super::*;

fn size(cpus: u32, memory_mib: u64) -> Size {
    Size {
        cpus,
        memory_bytes: memory_mib * MIB,
    }
}

fn resize(vm: &str, size: Size) -> ResizeVm {
    ResizeVm {
        vm: vm.into(),
        size,
        ..ResizeVm::default()
    }
}

/// Ann's VM `a` with 1 of 4 processors and 256 MiB of 8 GiB, on a node with 4 GiB, and its snapshot `s`.
fn world() -> World {
    let mut world = World::upgraded();
    let mut command = world.vm("a");
    command.spec.maxima = Some(size(4, 8192));
    world.run(command);
    world.publish_snapshot("a", "s");
    world
}

fn sized_fork(world: &mut World, size: Size) -> Fork {
    Fork {
        size,
        ..world.snapshot_fork("s", "b")
    }
}

#[test]
fn a_fork_has_its_own_size_and_keeps_it_through_a_reset() {
    let mut world = world();
    let fork = Fork {
        disk_bytes: 128 * MIB,
        ..sized_fork(&mut world, size(2, 1024))
    };
    world.refused_with(
        Fork {
            disk_bytes: MIB,
            ..fork.clone()
        },
        "cannot shrink",
    );
    world.carry_out(fork);

    let used = world.state.used_by("ann");
    assert_eq!(
        (used.cpus, used.memory_bytes, used.disk_bytes),
        (3, 1280 * MIB, 192 * MIB)
    );

    let reset = world.reset_command("b", Some("s"));
    world.carry_out(reset);
    assert_eq!(world.find("b").spec.size(), size(2, 1024));
    assert_eq!(world.find("b").spec.maxima, Some(size(4, 8192)));
}

#[test]
fn forks_and_resizes_stay_within_the_maxima_the_node_and_the_quota() {
    let mut world = world();
    let quota = Quota {
        cpus: Some(3),
        ..Quota::default()
    };
    world.ok(SetQuota {
        owner: "ann".into(),
        quota,
    });

    for (size, words) in [
        (size(5, 0), "the maximum is 4: raise it with --max-cpus"),
        (
            size(0, 8194),
            "the maximum is 8 GiB: raise it with --max-memory",
        ),
        (size(0, 257), "multiple of 2 MiB"),
        (size(0, 4096), "cannot place"),
        (size(4, 0), "1 of 3 processors"),
    ] {
        let fork = sized_fork(&mut world, size);
        world.refused_with(fork, words);
        world.refused_with(resize("a", size), words);
    }
}

#[test]
fn each_fork_that_grows_needs_room_for_its_page_structures() {
    let mut world = world();
    let fork = sized_fork(&mut world, size(1, 2304));
    let many = Fork {
        count: 80,
        ..fork.clone()
    };
    world.refused_with(many, "cannot place");

    world.carry_out(fork);
    assert_eq!(world.find("b").own_bytes, CHILD_BYTES + 32 * MIB);
}

#[test]
fn the_load_of_a_node_follows_a_resize() {
    let mut world = world();
    for size in [size(3, 2048), size(2, 512)] {
        world.ok(resize("a", size));
        let load = world.state.vms.load_of(world.find("a").node);
        assert_eq!(load.promised_bytes(), memory_of_boot(size.memory_bytes));
        assert_eq!(load.cpus, u64::from(size.cpus));
    }
}

#[test]
fn only_a_stopped_vm_gets_other_hardware() {
    let mut world = World::upgraded();
    let id = world.running("a");
    world.publish_snapshot("a", "s");
    let raise = ResizeVm {
        maxima: size(0, 2048),
        ..resize("a", Size::default())
    };

    world.ok(resize("a", size(1, 256)));
    world.refused_with(
        resize("a", size(2, 0)),
        "fixed at its maximum of 256 MiB and 1 processor",
    );
    world.power("a", PowerAction::Stop).unwrap();
    world.refused_with(raise.clone(), "stop it first");

    world.report(id, Phase::Stopped);
    world.ok(resize("a", size(2, 512)));
    world.ok(raise);
    assert_eq!(world.find("a").spec.maxima, Some(size(2, 2048)));

    let reset = world.reset_command("a", Some("s"));
    world.refused_with(reset, "fork it instead");
}

#[test]
fn a_saved_guest_does_not_lose_memory_that_it_may_use() {
    let mut world = world();
    world.suspended("a");
    world.refused_with(resize("a", size(0, 128)), "resume it first");
    world.ok(resize("a", size(2, 1024)));

    let resume = world.reset_command("a", None);
    world.carry_out(resume);
    assert_eq!(world.find("a").spec.size(), size(2, 1024));

    world.publish_snapshot("a", "large");
    world.ok(resize("a", size(0, 512)));
    let reset = world.reset_command("a", Some("large"));
    world.refused_with(reset, "give the VM 1 GiB");
}

#[test]
fn maxima_need_a_suitable_image_and_exclude_devices() {
    let mut world = World::upgraded();
    let image = ImportImage {
        kernel: None,
        firmware: Some(Firmware::Bios),
        ..world.image("cloud")
    };
    world.ok(image);

    let mut create = world.vm("a");
    create.spec.machine = MachineModel::Q35;
    create.spec.maxima = Some(size(2, 1024));
    world.refused_with(
        CreateVm {
            image: "cloud".into(),
            ..create.clone()
        },
        "its own kernel",
    );

    create.attach.devices = Some(vec!["gpu".into()]);
    world.refused_with(create, "pins all memory");
}

/// Lets `a` shrink from 1 GiB to 512 MiB. Ann's quota is 1 GiB.
fn shrinking() -> World {
    let mut world = world();
    world.state.features.insert(features::KEPT_SIZES.to_owned());
    world.ok(resize("a", size(2, 1024)));
    world.ok(SetQuota {
        owner: "ann".into(),
        quota: Quota {
            memory_bytes: Some(1024 * MIB),
            ..Quota::default()
        },
    });
    world.ok(resize("a", size(1, 512)));
    world
}

fn report(world: &World, kept_mib: u64) -> ReportSize {
    let vm = world.find("a");
    ReportSize {
        vm: vm.id,
        generation: vm.generation,
        kept_bytes: kept_mib * MIB,
    }
}

#[test]
fn a_shrink_frees_the_quota_only_when_the_node_confirms_it() {
    let mut world = shrinking();
    let fork = sized_fork(&mut world, size(1, 256));
    world.refused_with(fork.clone(), "quota");

    // The guest refuses, and the API takes the size back. A report about the shrink must not confirm a later one.
    let late = report(&world, 0);
    world.ok(resize("a", size(2, 1024)));
    world.ok(resize("a", size(1, 512)));
    world.ok(late);
    assert_eq!(world.find("a").counted_size(), size(2, 1024));

    world.ok(report(&world, 0));
    assert_eq!(world.find("a").counted_size(), size(1, 512));
    world.carry_out(fork);
}

#[test]
fn memory_that_a_guest_keeps_counts_until_the_vm_stops() {
    let mut world = shrinking();
    world.ok(report(&world, 0));
    world.ok(report(&world, 2048));
    assert_eq!(world.state.used_by("ann").memory_bytes, 2048 * MIB);

    for action in [PowerAction::ForceStop, PowerAction::Start] {
        world.ok(SetPower {
            vm: "a".into(),
            action,
        });
    }
    assert_eq!(world.state.used_by("ann").memory_bytes, 512 * MIB);
}
