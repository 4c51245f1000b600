//! Tests for the resized snapshots and warm copies of releases up to 0.8.0.

use super::*;
use crate::resized::RESIZED_TTL;

const LARGE: Size = Size {
    cpus: 2,
    memory_bytes: 512 * MIB,
};

/// A cluster with the snapshot `job` of a VM with maxima.
fn world() -> (World, SnapshotId) {
    let mut world = World::new();
    world.state.version = version::THIRD;
    world
        .state
        .features
        .extend([features::TEMPLATES, "sizes", features::RESIZING_FORKS].map(str::to_owned));

    let vm = world.running("vm");
    world.state.vms.change(&vm, |vm| {
        vm.spec.maxima = Some(Size {
            cpus: 4,
            memory_bytes: 1024 * MIB,
        });
        vm.spec.network = Network::User { egress: true };
    });
    let capture = world.capture("vm", Some("job"));
    world.ready(capture);
    (world, capture.snapshot())
}

fn tag(world: &mut World) {
    world.ok(TagTemplate {
        snapshot: "job".into(),
        template: "job".into(),
        tags: vec!["v1".into()],
    });
}

/// Like [`world`], with this release's feature and with `job` as the result of a build.
fn released_template() -> (World, SnapshotId) {
    let (mut world, id) = world();
    let features = &mut world.state.features;
    features.insert(features::RELEASE_0_8.to_owned());
    tag(&mut world);
    set_build(&mut world, id, Some(BuildId(1)));
    (world, id)
}

fn set_build(world: &mut World, id: SnapshotId, build: Option<BuildId>) {
    let template = Arc::make_mut(world.state.snapshots.get_mut(&id).unwrap());
    template.template.build = build;
}

fn fork_command(world: &mut World, snapshot: SnapshotId, name: &str) -> Fork {
    let source = ForkSource::Snapshot {
        snapshot: snapshot.to_string(),
        vm: None,
    };
    world.fork_command(source, 1, Some(name))
}

fn make_warm(world: &mut World) -> SnapshotId {
    let vm = fork(world, "warming", Size::default(), true);
    assert!(world.state.snapshots[&vm.source.snapshot().unwrap()].is_named());
    let command = CreateSnapshot {
        life: Life::Until(world.now + RESIZED_TTL),
        ..world.capture_command("warming", None)
    };
    let capture = world.begun(command);
    world.ready(capture);
    world.delete("warming");
    capture.snapshot()
}

fn share_with_bob(stop: bool) -> Share {
    Share {
        object: ObjectName::Snapshot("job".into()),
        with: Some("bob".into()),
        stop,
        is_writable: false,
    }
}

fn fork(world: &mut World, name: &str, size: Size, resizes_template: bool) -> Arc<Vm> {
    let template = world.state.snapshots.values().find(|one| one.is_named());
    let source = ForkSource::Snapshot {
        snapshot: template.unwrap().id.to_string(),
        vm: None,
    };
    let command = Fork {
        size,
        resizes_template,
        // Only the field counts.
        labels: [("forkypig/resizes-template".to_owned(), String::new())].into(),
        ..world.fork_command(source, 1, Some(name))
    };
    let operation = world.begun(command);
    world.children(operation, &[(0, "")]);
    world.find(name)
}

/// Does what the API does up to the capture, and returns that command.
fn begin_resizing(world: &mut World) -> CreateSnapshot {
    let vm = fork(world, "resizing", LARGE, true);
    assert_eq!(vm.spec.network, Network::User { egress: false });
    CreateSnapshot {
        life: Life::Until(world.now + RESIZED_TTL),
        ..world.capture_command("resizing", None)
    }
}

fn make_resized(world: &mut World) -> SnapshotId {
    let command = begin_resizing(world);
    let capture = world.begun(command);
    world.ready(capture);
    world.delete("resizing");
    capture.snapshot()
}

#[test]
fn only_forks_of_its_size_and_owner_load_a_resized_snapshot() {
    let (mut world, id) = world();
    tag(&mut world);
    let template = Arc::clone(&world.state.snapshots[&id]);
    let owner = &template.ownership.owner;

    let resized = make_resized(&mut world);
    assert_eq!(
        world
            .state
            .resized_for(&template, "other", LARGE, &online(1..=2)),
        None
    );
    assert_eq!(world.state.resized_for(&template, owner, LARGE, &[]), None);

    world.now += RESIZED_TTL * 3 / 4;
    let large = fork(&mut world, "large", LARGE, false);
    assert_eq!(large.source, VmSource::Snapshot(resized));
    assert_eq!(large.spec.network, template.spec.network);
    assert_eq!(large.parent.as_ref(), Some(&template.vm));
    assert_eq!(
        world.state.overdue(world.now + RESIZED_TTL / 2).snapshots,
        []
    );

    let other = fork(&mut world, "other", Size { cpus: 3, ..LARGE }, false);
    assert_eq!(other.source, VmSource::Snapshot(id));
}

#[test]
fn a_fork_loads_the_warm_copy_of_its_node_unless_it_is_reassigned() {
    let (mut world, id) = released_template();
    let replaced = make_warm(&mut world);
    let warm = make_warm(&mut world);
    assert!(!world.state.snapshots.contains_key(&replaced));

    let child = fork(&mut world, "child", Size::default(), false);
    assert_eq!(child.source, VmSource::Snapshot(warm));
    let owner = &child.ownership.owner;
    let command = fork_command(&mut world, id, "unused");
    let copy_for = |owner, places| world.state.warm_copy_for(&command, id, owner, places);
    let two_nodes = [child.node, child.node + 1];
    assert_eq!(copy_for("other", &two_nodes[..1]), None);
    assert_eq!(copy_for(owner, &two_nodes), None);

    let template = Arc::make_mut(world.state.snapshots.get_mut(&id).unwrap());
    template.spec.checkpoints = CheckpointLimits::STANDARD;
    world.state.features.insert("checkpoints".to_owned());
    for (name, source) in [("tentative", id), ("named", warm)] {
        let command = fork_command(&mut world, source, name);
        let operation = world.begun(command);
        let start = |world: &World| {
            let vm = world.find(name);
            assert_eq!(history::latest(&world.state, &vm), vm.source.snapshot());
            vm.source
        };
        assert_eq!(start(&world), VmSource::Snapshot(warm));

        let request = Tentative {
            by: Actor::user(owner),
            apart_from: Default::default(),
            spreads: false,
        };
        world.state.vms.change(&operation.child(0), |vm| {
            vm.tentative = Some(request.into())
        });
        world.ok(ReassignVms {
            from: child.node,
            candidates: online(1..=2),
        });
        assert_eq!(start(&world), VmSource::Snapshot(source));
        assert_eq!(world.state.operations[&operation].snapshot, source);
    }
}

#[test]
fn a_snapshot_that_is_no_template_is_never_resized_ahead() {
    let (mut world, _) = world();
    let capture = begin_resizing(&mut world);
    assert!(world.wrong_state(capture).contains("template"));
}

#[test]
fn a_resized_snapshot_ends_with_its_template_and_its_last_fork() {
    let (mut world, _) = world();
    tag(&mut world);
    make_resized(&mut world);
    fork(&mut world, "large", LARGE, false);

    let refusal = world.refused(DeleteSnapshot {
        snapshot: "job".into(),
    });
    assert!(refusal.to_string().contains("large"), "{refusal}");

    world.ok(DeleteTemplate {
        template: "job".into(),
        tags: Vec::new(),
    });
    assert_eq!(world.state.snapshots.len(), 2);
    world.delete("large");
    assert_eq!(world.state.snapshots.len(), 0);
}

#[test]
fn a_label_is_a_switch_only_until_all_agents_know_the_field() {
    let (mut world, _) = world();
    let vm = fork(&mut world, "labelled", LARGE, false);
    assert_eq!(vm.spec.network, Network::User { egress: true });
    world.capture("labelled", Some("named"));

    world.state.features.remove(features::RESIZING_FORKS);
    assert!(world.state.resizes_template(&vm));
}

#[test]
fn a_warm_copy_has_the_network_of_its_template_and_ends_with_its_share() {
    let (mut world, id) = released_template();
    let template_owner = world.by.clone();
    let fork_of = |world: &mut World, snapshot: SnapshotId, name: &str, resizes_template| {
        let source = ForkSource::Snapshot {
            snapshot: snapshot.to_string(),
            vm: None,
        };
        let command = Fork {
            resizes_template,
            ..world.fork_command(source, 1, Some(name))
        };
        let operation = world.begun(command);
        world.children(operation, &[(0, "")]);
        Arc::clone(&world.state.vms[&operation.child(0)])
    };
    let capture = |world: &mut World, vm: &str| CreateSnapshot {
        life: Life::Until(world.now + RESIZED_TTL),
        ..world.capture_command(vm, None)
    };
    world.ok(share_with_bob(false));

    world.by = Actor::user("bob");
    fork_of(&mut world, id, "warming", true);
    let command = capture(&mut world, "warming");
    let warm = world.begun(command);
    world.ready(warm);
    world.delete("warming");
    let child = fork_of(&mut world, warm.snapshot(), "child", false);
    assert_eq!(child.spec.network, Network::User { egress: true });
    world.delete("child");
    fork_of(&mut world, id, "late", true);

    world.by = template_owner;
    world.ok(share_with_bob(true));
    assert!(!world.state.snapshots.contains_key(&warm.snapshot()));
    world.by = Actor::user("bob");
    let command = capture(&mut world, "late");
    world.refused(command);
}

#[test]
fn a_fork_of_a_resized_snapshot_has_the_network_of_a_fork_of_its_template() {
    for is_foreign in [false, true] {
        let (mut world, _) = released_template();
        world.ok(share_with_bob(false));
        if is_foreign {
            world.by = Actor::user("bob");
        }
        let resized = make_resized(&mut world);
        let expected = fork(&mut world, "by-name", LARGE, false);

        let source = ForkSource::Snapshot {
            snapshot: resized.to_string(),
            vm: None,
        };
        let command = world.fork_command(source, 1, None);
        let operation = world.begun(command);
        let child = &world.state.vms[&operation.child(0)];
        assert_eq!(child.spec.network, Network::User { egress: true });
        assert_eq!(child.spec, expected.spec);
    }
}

#[test]
fn a_tag_does_not_let_a_snapshot_run_ahead() {
    let (mut world, id) = released_template();
    let resized = make_resized(&mut world);
    assert_eq!(
        fork(&mut world, "ahead", LARGE, false).source,
        VmSource::Snapshot(resized)
    );

    set_build(&mut world, id, None);
    assert_eq!(
        fork(&mut world, "exact", LARGE, false).source,
        VmSource::Snapshot(id)
    );

    let capture = begin_resizing(&mut world);
    assert!(world.wrong_state(capture).contains("template"));
}

#[test]
fn after_the_upgrade_no_fork_starts_from_a_copy_and_its_descendants_remain() {
    let (mut world, id) = released_template();
    let warm = make_warm(&mut world);
    let resized = make_resized(&mut world);
    let old = fork(&mut world, "old", LARGE, false);
    assert_eq!(old.source, VmSource::Snapshot(resized));
    let unfinished = begin_resizing(&mut world);

    let features = &mut world.state.features;
    features.insert(features::RELEASE_0_9.to_owned());
    for (name, size) in [("same", Size::default()), ("large", LARGE)] {
        let new = fork(&mut world, name, size, false);
        assert_eq!(new.source, VmSource::Snapshot(id));
    }
    assert!(world.wrong_state(unfinished).contains("template"));

    let command = fork_command(&mut world, resized, "named");
    let named = world.begun(command);
    assert_eq!(world.state.operations[&named].snapshot, resized);
    let overdue = world.state.overdue(world.now + RESIZED_TTL + 1).snapshots;
    assert!(overdue.contains(&warm), "{overdue:?}");
}

#[test]
fn auxiliary_forks_load_the_snapshot_that_they_name_and_are_not_refusable() {
    let (mut world, id) = released_template();
    let warm = make_warm(&mut world);
    let command = fork_command(&mut world, id, "ordinary");
    let ordinary = world.begun(command);
    assert!(world.state.is_refusable(&world.state.operations[&ordinary]));

    for (key, value) in [
        ("forkypig.temporary", "diff"),
        ("forkypig.temporary", "test"),
        ("forkypig.build", ""),
    ] {
        for (name, source) in [("template", id), ("copy", warm)] {
            let command = Fork {
                settings: [(key.to_owned(), value.to_owned())].into(),
                ..fork_command(&mut world, source, &format!("{value}{name}"))
            };
            let operation = world.begun(command);
            let operation = &world.state.operations[&operation];
            assert_eq!(operation.snapshot, source, "{key}={value}");
            assert!(!world.state.is_refusable(operation));
        }
    }
}
