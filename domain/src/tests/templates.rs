//! Tests for templates, their builds, and locks.

use super::*;

fn world() -> World {
    let mut world = World::new();
    world.state.version = version::THIRD;
    world.state.features.insert(features::TEMPLATES.to_owned());
    world.running("vm");
    world
}

fn advance(build: BuildId, to: BuildState) -> AdvanceBuild {
    AdvanceBuild {
        build: build.to_string(),
        to,
    }
}

pub(super) fn build_spec(tags: &[&str]) -> BuildSpec {
    let tags = tags.iter().map(|tag| tag.to_string()).collect();
    BuildSpec {
        template: "api".into(),
        tags,
        cpus: 1,
        memory_bytes: MIB,
        free_bytes: 0,
        min_free_bytes: 0,
        is_everywhere: false,
        is_nested: false,
        requester: None,
        maxima: Default::default(),
    }
}

/// Starts a build of the template `api`, and takes a snapshot for it.
fn begin(world: &mut World, tags: &[&str]) -> (BuildId, SnapshotId) {
    let id = BuildId(world.id());
    let spec = build_spec(tags);
    world.ok(CreateBuild { id, spec, node: 1 });
    world.ok(advance(id, BuildState::Running));
    let operation = world.kept_snapshot("vm", None, Life::Leased(LeaseId(id.0)));
    world.ready(operation);
    (id, operation.snapshot())
}

fn build(world: &mut World, tags: &[&str]) -> SnapshotId {
    let (id, snapshot) = begin(world, tags);
    world.ok(advance(id, BuildState::Ready(snapshot)));
    snapshot
}

fn find(world: &World, name: &str) -> Option<(SnapshotId, u32)> {
    names::snapshot(&world.state, &Actor::cluster(), name)
        .ok()
        .map(|one| (one.id, one.warm))
}

#[test]
fn a_new_build_takes_over_its_tags_and_the_prepared_forks() {
    let mut world = world();
    let old = build(&mut world, &["default", "v1"]);
    world.ok(WarmSnapshot {
        snapshot: "api:v1".into(),
        vm: None,
        count: 3,
    });
    let new = build(&mut world, &["default"]);
    assert_eq!(
        ["api", "api:default", "api:v1"].map(|name| find(&world, name)),
        [new, new, old].map(|id| Some((id, 3)))
    );
    world.ok(TagTemplate {
        snapshot: "api".into(),
        template: "api".into(),
        tags: vec!["v1".into()],
    });
    assert_eq!(find(&world, &old.to_string()), Some((old, 0)));
    world.pass(601_000);
    assert_eq!(world.state.snapshots.len(), 1);
    world.ok(DeleteTemplate {
        template: "api".into(),
        tags: vec![],
    });
    assert!(world.state.snapshots.is_empty() && world.state.leases.is_empty());
}

#[test]
fn a_template_of_older_agents_is_copied_to_nodes_that_join_later() {
    let mut world = world();
    let id = build(&mut world, &["v1"]);
    world
        .state
        .features
        .insert(features::DISK_LAYERS.to_owned());
    world.join("late");
    let nodes: Vec<NodeId> = world.state.nodes.keys().copied().collect();
    world.ok(PlaceCopies {
        candidates: online(nodes.clone()),
        lost: vec![],
    });
    assert!(world.state.snapshots[&id].copies.iter().eq(&nodes));
    assert!(
        world
            .state
            .copies_to_replace(&online(nodes), &[])
            .is_empty()
    );
}

#[test]
fn a_build_ends_with_its_lease_and_can_publish_only_its_own_snapshot() {
    let mut world = world();
    let other = build(&mut world, &["v1"]);
    let (id, snapshot) = begin(&mut world, &["v1"]);
    world.refused(advance(id, BuildState::Ready(other)));
    world.pass(BUILD_LEASE);
    assert_eq!(
        world.state.builds[&id].state,
        BuildState::Expired { has_started: true }
    );
    assert_eq!(
        world.wrong_state(advance(id, BuildState::Ready(snapshot))),
        "has ended"
    );
    assert_eq!(
        (find(&world, "api:v1"), world.state.snapshots.len()),
        (Some((other, 0)), 1)
    );
}

#[test]
fn a_lock_has_one_holder_until_its_lease_ends() {
    let mut world = world();
    let [first, second] = [10_000, 60_000].map(|ttl| SetLock {
        lease: world.lease(ttl).to_string(),
        lock: Some("step".into()),
    });
    world.ok(first.clone());
    world.ok(first);
    world.refused(second.clone());
    world.pass(10_000);
    world.ok(second);
}
