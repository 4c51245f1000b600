//! Tests for the nodes that get the copies and the VMs of templates whose images share a layer.

use super::*;

/// Four nodes. Nodes 1 and 3 have the shared layer, and the VM `vm` of the image `task` runs on node 1.
fn world() -> World {
    let mut world = World::new();
    for node in 1..=4 {
        if node > 2 {
            world.join(&format!("n{node}"));
        }
        world.report_capacity(node, large());
    }
    world.state.version = version::THIRD;
    world
        .state
        .features
        .extend([features::TEMPLATES, features::DISK_LAYERS].map(str::to_owned));

    import(&mut world, "task", 1);
    import(&mut world, "other", 3);
    assert_eq!(boot(&mut world, "vm"), 1);
    world
}

fn import(world: &mut World, name: &str, node: NodeId) {
    let mut image = ImportImage {
        node,
        ..world.image(name)
    };
    let disk = image.disk.as_mut().unwrap();
    disk.blob = Blob {
        sha256: [10 + node as u8; 32],
        size_bytes: 10 * MIB,
    };
    disk.lower.push(DiskLayer {
        blob: Blob {
            sha256: [9; 32],
            size_bytes: 1024 * MIB,
        },
        origin: None,
    });
    world.ok(image);
}

fn boot(world: &mut World, name: &str) -> NodeId {
    let command = CreateVm {
        image: "task".into(),
        candidates: online(1..=4),
        ..world.vm(name)
    };
    world.ok(command);

    let vm = world.find(name);
    world.report(vm.id, Phase::Running);
    vm.node
}

fn build(world: &mut World, template: &str) -> SnapshotId {
    let id = BuildId(world.id());
    let spec = BuildSpec {
        template: template.into(),
        tags: vec![DEFAULT_TAG.into()],
        cpus: 1,
        memory_bytes: MIB,
        free_bytes: 0,
        min_free_bytes: 0,
        is_everywhere: false,
        is_nested: false,
        requester: None,
        maxima: Default::default(),
    };
    world.ok(CreateBuild { id, spec, node: 1 });

    let operation = world.kept_snapshot("vm", None, Life::Leased(LeaseId(id.0)));
    world.ready(operation);
    world.ok(AdvanceBuild {
        build: id.to_string(),
        to: BuildState::Ready(operation.snapshot()),
    });
    operation.snapshot()
}

/// Lets the leader place all copies, and returns those of one snapshot.
fn copies(world: &mut World, id: SnapshotId, lost: &[NodeId]) -> Vec<NodeId> {
    let candidates = online((1..=4).filter(|node| !lost.contains(node)));
    world.ok(PlaceCopies {
        candidates,
        lost: lost.to_vec(),
    });
    world.state.snapshots[&id].copies.iter().copied().collect()
}

#[test]
fn the_second_copy_goes_to_the_layers_and_is_replaced_when_it_is_lost() {
    let mut world = world();
    let id = build(&mut world, "api");

    assert_eq!(copies(&mut world, id, &[]), [1, 3]);
    assert_eq!(copies(&mut world, id, &[3]), [1, 2]);
}

#[test]
fn many_templates_of_one_base_do_not_pile_up() {
    let mut world = world();
    let all: Vec<_> = (0..46)
        .map(|number| build(&mut world, &format!("t{number}")))
        .collect();

    let mut counts = [0; 5];
    for node in all.into_iter().flat_map(|id| copies(&mut world, id, &[])) {
        counts[node as usize] += 1;
    }
    assert_eq!(counts[2..], [10, 26, 10]);
}

#[test]
fn the_next_build_inherits_the_number_of_copies() {
    let mut world = world();
    build(&mut world, "api");

    for (replicas, expected) in [(0, 4), (3, 3), (1, 1)] {
        world.ok(ReplicateSnapshot {
            snapshot: "api".into(),
            vm: None,
            replicas,
            candidates: online(1..=4),
            is_everywhere: replicas == 0,
        });
        build(&mut world, "api");
        let id = build(&mut world, "api");
        assert_eq!(copies(&mut world, id, &[]).len(), expected);
    }
}

#[test]
fn new_vms_go_to_the_layers_until_those_nodes_are_busy() {
    let mut world = world();
    let nodes: Vec<_> = (0..9)
        .map(|number| boot(&mut world, &format!("v{number}")))
        .collect();
    assert_eq!(nodes, [3, 1, 3, 1, 3, 1, 3, 2, 4]);
}

#[test]
fn beside_older_agents_new_vms_go_to_the_least_load() {
    let mut world = world();
    world.state.features.remove(features::DISK_LAYERS);
    assert_eq!(boot(&mut world, "second"), 2);
}

#[test]
fn a_burst_of_single_forks_reaches_nodes_without_a_copy() {
    let mut world = world();
    build(&mut world, "api");

    let mut used = Vec::new();
    for _ in 0..16 {
        let source = ForkSource::Snapshot {
            snapshot: "api".into(),
            vm: None,
        };
        let command = Fork {
            placing: Placing::Spread,
            ..world.fork_command(source, 1, None)
        };
        let child = world.begun(command).child(0);
        let node = world.state.vms[&child].node;
        if !used.contains(&node) {
            used.push(node);
        }
    }
    assert_eq!(used, [1, 3, 2, 4]);
}
