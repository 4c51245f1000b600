//! Tests for the volumes of VMs: what forks and resets inherit, and what other owners get.

use super::*;

/// Reads mounts of the form `PATH=NAME[:ro]`.
pub(super) fn requests(mounts: &[&str]) -> VolumeRequests {
    let mounts = mounts.iter().map(|text| {
        let (path, volume) = text.split_once('=').unwrap();
        VolumeRequest {
            path: path.into(),
            volume: volume.trim_end_matches(":ro").into(),
            is_read_only: volume.ends_with(":ro"),
        }
    });
    VolumeRequests {
        mounts: mounts.collect(),
        drops_inherited: false,
        inherits_read_only: false,
    }
}

impl World {
    /// The command that creates a VM with volumes on `n1`.
    pub(super) fn vm_with(&mut self, name: &str, mounts: &[&str]) -> CreateVm {
        let mut command = self.vm(name);
        command.node = Some("n1".into());
        command.attach.volumes = requests(mounts);
        command
    }

    /// The mounts that a VM's guest may use now, in the form of [`requests`].
    fn usable(&self, vm: &str) -> String {
        let vm = self.find(vm);
        let mounts = vm
            .spec
            .attachments
            .volumes
            .iter()
            .filter_map(|(path, mount)| {
                let access = self.state.volume_access(&vm, mount.volume)?;
                let suffix = if access.is_read_only() { ":ro" } else { "" };
                Some(format!(
                    "{path}={}{suffix}",
                    self.state.volumes[&mount.volume].name
                ))
            });
        mounts.collect::<Vec<_>>().join(" ")
    }

    /// Forks the snapshot `s`, and returns the usable mounts of the fork.
    fn mounts_of_fork(&mut self, name: &str, volumes: VolumeRequests) -> String {
        let mut fork = self.snapshot_fork("s", name);
        fork.attach.volumes = volumes;
        self.carry_out(fork);
        self.usable(name)
    }

    /// Ann changes what Bob may do with `data`. Bob sends the next commands.
    fn grant_bob(&mut self, access: Option<VolumeAccess>) {
        self.by = Actor::user("ann");
        self.ok(Share {
            object: ObjectName::Volume("data".into()),
            with: Some("bob".into()),
            stop: access.is_none(),
            is_writable: access == Some(VolumeAccess::ReadWrite),
        });
        self.by = Actor::user("bob");
    }
}

/// Ann's volumes `data` and `cache`, her VM `a`, which mounts the first, and its public snapshot `s`.
fn world() -> World {
    let mut world = World::upgraded();
    world.volume("data");
    world.volume("cache");

    let mut command = world.vm_with("a", &["/data=data"]);
    command.spec.self_fork = 2;
    command.group = Some("team".into());
    world.run(command);
    world.publish_snapshot("a", "s");
    world
}

#[test]
fn a_fork_inherits_adds_replaces_and_drops_volumes() {
    let mut world = world();
    assert_eq!(world.mounts_of_fork("b", requests(&[])), "/data=data");
    assert_eq!(
        world.mounts_of_fork("c", requests(&["/c=cache:ro"])),
        "/c=cache:ro /data=data"
    );
    assert_eq!(
        world.mounts_of_fork("d", requests(&["/data=cache"])),
        "/data=cache"
    );
    assert_eq!(
        world.mounts_of_fork("e", requests(&["/other=data"])),
        "/other=data"
    );
    assert_eq!(world.mounts_of_fork("f", requests(&["/data="])), "");
    assert_eq!(
        world.mounts_of_fork(
            "g",
            VolumeRequests {
                drops_inherited: true,
                ..requests(&["/c=cache"])
            }
        ),
        "/c=cache"
    );
}

#[test]
fn a_fork_misses_only_the_volumes_that_it_cannot_have() {
    let missing = |world: &World, vm: &str| {
        let vm = world.find(vm);
        world.state.missing_volume_paths(&vm).join(" ")
    };
    let mut world = world();
    world.mounts_of_fork("bare", requests(&["/data="]));
    assert_eq!(missing(&world, "bare"), "");

    world.by = Actor::user("bob");
    world.mounts_of_fork("stranger", requests(&[]));
    assert_eq!(missing(&world, "stranger"), "/data");

    world.by = Actor::user("ann");
    world.ok(DeleteVolume {
        volume: "data".into(),
        force: true,
    });
    world.mounts_of_fork("late", requests(&[]));
    assert_eq!(missing(&world, "late"), "/data");
    world.mounts_of_fork("replaced", requests(&["/data=cache"]));
    assert_eq!(missing(&world, "replaced"), "");
    world.mounts_of_fork("dropped", requests(&["/data="]));
    assert_eq!(missing(&world, "dropped"), "");

    let fork = world.fork_command(ForkSource::Vm("late".into()), 1, Some("later"));
    world.ok(fork);
    assert_eq!(missing(&world, "later"), "/data");
}

#[test]
fn a_missing_volume_leaves_no_path_until_all_nodes_know_of_that() {
    let mut world = world();
    world.state.features.remove(features::RELEASE_0_8);
    world.ok(DeleteVolume {
        volume: "data".into(),
        force: true,
    });
    world.mounts_of_fork("late", requests(&[]));
    assert!(world.state.vms.values().all(|vm| !vm.spec.has_volumes()));
}

#[test]
fn unusable_mounts_are_refused() {
    let mut world = world();
    for (mounts, words) in [
        (&["data=cache"][..], "absolute path"),
        (&["/=cache"], "absolute path"),
        (&["/proc/x=cache"], "needs /proc"),
        (&["/data/x=cache"], "inside each other"),
        (&["/x=cache", "/x=data"], "inside each other"),
        (&["/x=cache", "/y=cache"], "named twice"),
        (&["/x="], "none at /x"),
        (&["/x=nothing"], "there is no volume"),
        (&["/x=cache"; MAX_VOLUME_MOUNTS + 1], "at most 8"),
    ] {
        let mut fork = world.snapshot_fork("s", "b");
        fork.attach.volumes = requests(mounts);
        world.refused_with(fork, words);
    }

    let layer = ImportImage {
        is_layer: true,
        ..world.image("app")
    };
    world.ok(layer);
    let mount = MountRequest {
        path: "/data/app".into(),
        layers: vec!["app".into()],
        is_read_only: true,
    };
    world.refused_with(
        SetLayers {
            vm: "a".into(),
            to: vec![mount],
        },
        "inside each other",
    );

    let image = ImportImage {
        guest_agent: GuestAgent::Qemu,
        ..world.image("plain")
    };
    world.ok(image);
    let create = CreateVm {
        image: "plain".into(),
        ..world.vm_with("b", &["/data=data"])
    };
    world.refused_with(create, "`fpguest`");
}

#[test]
fn another_owner_gets_only_what_is_shared_and_only_while_it_is() {
    let mut world = world();
    world.by = Actor::user("bob");
    assert_eq!(world.mounts_of_fork("stranger", requests(&[])), "");

    world.grant_bob(Some(VolumeAccess::ReadOnly));
    assert_eq!(
        world.mounts_of_fork("reader", requests(&[])),
        "/data=data:ro"
    );
    let create = world.vm_with("b", &["/data=ann/data"]);
    world.refused_with(create, "read-only for owner bob");

    world.grant_bob(Some(VolumeAccess::ReadWrite));
    assert_eq!(
        world.mounts_of_fork("plain", requests(&[])),
        "/data=data:ro"
    );
    assert_eq!(
        world.mounts_of_fork("writer", requests(&["/data=ann/data"])),
        "/data=data"
    );
    let unaware = world.vm_with("b", &["/data=data"]);
    world.refused_with(unaware, "there is no volume");
    assert_eq!(world.usable("stranger"), "");
    assert_eq!(world.usable("reader"), "/data=data:ro");
    world.refused_with(
        DeleteVolume {
            volume: "ann/data".into(),
            force: true,
        },
        "belongs to another owner",
    );

    world.grant_bob(Some(VolumeAccess::ReadOnly));
    assert_eq!(world.usable("writer"), "/data=data:ro");
    world.grant_bob(None);
    assert_eq!(world.usable("writer"), "");
}

#[test]
fn an_own_snapshot_of_a_shared_vm_is_still_foreign() {
    let mut world = world();
    world.ok(Share {
        object: ObjectName::Vm("a".into()),
        with: Some("bob".into()),
        stop: false,
        is_writable: false,
    });
    world.grant_bob(Some(VolumeAccess::ReadWrite));
    let operation = world.capture("ann/a", Some("taken"));
    world.ready(operation);

    let fork = world.snapshot_fork("taken", "b");
    world.carry_out(fork);
    assert_eq!(world.usable("b"), "/data=data:ro");
}

#[test]
fn a_reset_gives_no_volume_to_the_programs_of_another_owner() {
    let mut world = world();
    world.grant_bob(Some(VolumeAccess::ReadWrite));
    world.mounts_of_fork("asked", requests(&["/data=ann/data"]));
    let reset = world.reset_command("asked", Some("s"));
    world.carry_out(reset);

    // The same machine, but no descendant of that snapshot.
    let id = world.find("asked").id;
    world
        .state
        .vms
        .change(&id, |vm| vm.parent.as_mut().unwrap().vm = VmId(7));
    let reset = world.reset_command("asked", Some("s"));
    world.refused_with(reset, "another owner's snapshot");

    world.mounts_of_fork("secretive", requests(&["/data="]));
    let id = world.find("secretive").id;
    world.state.vms.change(&id, |vm| {
        vm.parent.as_mut().unwrap().vm = VmId(7);
        vm.has_secrets = true;
    });
    let reset = world.reset_command("secretive", Some("s"));
    world.refused_with(reset, "another owner's snapshot");
}

#[test]
fn a_vm_never_gets_the_rights_of_an_administrator() {
    let mut world = world();
    world.by = Actor::admin("bob");
    let create = world.vm_with("b", &["/data=ann/data"]);
    world.refused_with(create, "not shared with bob");

    world.fork_group("ann/team", 1, None);
    assert_eq!(
        world.state.missing_volume_paths(&world.find("a-1")),
        ["/data"]
    );

    // The agent proposes a guest's own fork as an administrator.
    world.by = Actor::cluster();
    let mut fork = world.fork_command(ForkSource::Vm("ann/a".into()), 1, Some("own"));
    fork.by_guest = true;
    let mut greedy = fork.clone();
    greedy.attach.volumes = requests(&["/c=ann/cache"]);
    world.refused_with(greedy, "a guest cannot");
    world.ok(fork);
    assert_eq!(world.usable("ann/own"), "/data=data");
}

#[test]
fn a_reset_keeps_the_volumes_of_the_vm() {
    let mut world = world();
    world.mounts_of_fork("b", requests(&["/data=", "/c=cache"]));

    let reset = world.reset_command("b", Some("s"));
    world.carry_out(reset);
    assert_eq!(world.usable("b"), "/c=cache");
}

#[test]
fn only_a_resume_continues_an_incarnation() {
    let mut world = world();
    for (to, boots_disk, step) in [
        (None, false, 0),
        (Some("s"), false, 1),
        (None, true, 1),
        (None, false, 0),
    ] {
        let expected = world.find("a").incarnation() + step;
        world.suspended("a");
        let reset = ResetVm {
            boots_disk,
            ..world.reset_command("a", to)
        };
        let operation = world.begun(reset);

        let vm = world.find("a");
        assert_eq!(world.state.incarnation_in(&vm, vm.boot + 1), expected);
        world.children(operation, &[(0, "")]);
        assert_eq!(world.find("a").incarnation(), expected);
    }

    // The VM loses its node, and is back in its last suspension.
    let vm = world.find("a");
    let snapshot = world.state.own_source(&vm).unwrap().id;
    world.ok(HoldSnapshot { snapshot, node: 2 });
    world.ok(ReportImage {
        image: vm.spec.image,
        node: 2,
    });
    world.ok(DeleteNode {
        node: "n1".into(),
        force: true,
    });
    assert_eq!(world.find("a").incarnation(), vm.incarnation() + 1);
}
