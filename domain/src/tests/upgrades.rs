//! Tests for format versions and features.

use super::*;
use crate::{
    codec,
    features::{FeatureSet, SERVING_EVENTS},
    version::{SECOND, THIRD},
};

fn set(features: &[&str]) -> FeatureSet {
    features.iter().map(|one| (*one).to_owned()).collect()
}

impl World {
    /// Reports that a node runs an agent of version 3 with these features.
    fn install(&mut self, node: NodeId, features: &[&str]) {
        let capacity = Capacity {
            newest_version: THIRD,
            features: set(features),
            ..capacity()
        };
        self.report_capacity(node, capacity);
    }

    /// Sends the commands that a leader of 0.7.0 would.
    fn upgrade(&mut self) {
        if self
            .state
            .nodes
            .values()
            .all(|node| node.newest_version() == Some(THIRD))
        {
            self.ok(RaiseVersion { to: THIRD });
        }
        while let Some(command) = self.state.next_upgrade() {
            self.ok(command);
        }
    }

    fn nodes_without(&self, feature: &str) -> Vec<&str> {
        let nodes = self.state.nodes_without(feature).into_iter();
        nodes.map(|node| node.name.as_str()).collect()
    }

    /// Sends a refused command with a request id.
    fn refused_request(&mut self, id: &str) -> Rejection {
        let mut command = self.vm("a");
        command.spec.cpus = 0;
        let request = Some(RequestKey {
            id: id.into(),
            body: [0; 32],
        });
        let proposal = Proposal {
            request,
            by: self.by.clone(),
            now: self.now,
            command: command.into(),
        };
        apply(&mut self.state, &proposal).unwrap_err()
    }
}

#[test]
fn a_feature_is_enabled_once_all_nodes_support_it() {
    let mut world = World::new();
    world.install(1, &["a", "b"]);
    assert_eq!(
        (world.state.version, world.nodes_without("a")),
        (1, vec!["n2"])
    );
    let enable = |features| EnableFeatures {
        features: set(features),
    };
    assert_eq!(world.invalid(enable(&["a"])), "features");

    // A report in an older format has no features.
    world.install(2, &[]);
    world.upgrade();
    assert_eq!(
        (world.state.version, world.nodes_without("a")),
        (THIRD, vec!["n2"])
    );
    assert_eq!(world.state.lacking("a").count(), 0);

    world.install(2, &["a"]);
    let problem = world.wrong_state(enable(&["a", "b"]));
    assert_eq!(problem, "does not support the feature \"b\"");
    world.upgrade();
    assert_eq!(
        (&world.state.features, world.nodes_without("b")),
        (&set(&["a"]), vec!["n2"])
    );

    world.install(2, &["a", "b"]);
    world.upgrade();
    assert_eq!(world.state.features, set(&["a", "b"]));
    let (_, last) = world.state.events.iter().last().unwrap();
    assert_eq!(
        (last.kind, &*last.detail),
        (EventKind::ClusterUpgraded, "feature b")
    );
}

#[test]
fn an_agent_without_an_enabled_feature_neither_joins_nor_loads_the_state() {
    let mut world = World::new();
    for node in [1, 2] {
        world.install(node, &["of-a-newer-agent", SERVING_EVENTS]);
    }
    world.upgrade();
    let (id, key_hash, expires_at) = (TokenId(1), [7; 32], world.now + 1);
    world.ok(CreateToken {
        id,
        key_hash,
        expires_at,
        authority: [1; 32],
        is_ephemeral: false,
    });
    let join = |features| Join {
        key_hash,
        name: "n3".into(),
        address: "h3:1".into(),
        newest_version: THIRD,
        start_by: expires_at,
        features: set(features),
    };
    let problem = world.wrong_state(join(&[SERVING_EVENTS]));
    assert!(problem.contains("lacks (of-a-newer-agent)"), "{problem}");
    world.ok(join(&["of-a-newer-agent", "of-the-newest", SERVING_EVENTS]));

    let refused = codec::decode_state(&codec::encode_state(&world.state)).unwrap_err();
    assert!(
        refused.to_string().contains("feature \"of-a-newer-agent\""),
        "{refused}"
    );
}

#[test]
fn a_rule_changes_only_with_its_feature() {
    let mut world = World::new();
    world.state.version = SECOND;
    world.running("a");
    let count_events = |world: &mut World, port| {
        let before = world.state.events.newest();
        world.ok(SetServing {
            vm: "a".into(),
            change: ServingChange::Expose(port),
        });
        world.state.events.newest() - before
    };
    assert_eq!(count_events(&mut world, 80), 0);
    for node in [1, 2] {
        world.install(node, &[SERVING_EVENTS]);
    }
    world.upgrade();
    assert_eq!(count_events(&mut world, 81), 1);
}

#[test]
fn refusals_are_stored_without_their_wording() {
    let mut world = World::new();
    let old = world.refused_request("old");
    for node in [1, 2] {
        world.install(node, &[SERVING_EVENTS]);
    }
    world.upgrade();
    let new = world.refused_request("new");
    assert_eq!(new.to_string(), old.to_string());

    let record = codec::encode_state(&world.state);
    let wording = b"must be 1 to";
    let places: Vec<usize> = (0..record.len())
        .filter(|at| record[*at..].starts_with(wording))
        .collect();
    assert_eq!(places.len(), 1, "only the refusal of version 1 is text");
    world.state = codec::decode_state(&record).unwrap();
    assert_eq!(
        (world.refused_request("old"), world.refused_request("new")),
        (old, new)
    );

    // Another member has applied the old request with other words.
    let mut reworded = record;
    reworded[places[0]] = b'M';
    let other = codec::decode_state(&reworded).unwrap();
    assert_ne!(other, world.state);
    assert_eq!(digest(&other), digest(&world.state));
}

#[test]
fn an_upgrade_protects_saved_work_unless_copies_were_turned_off() {
    for (before, after) in [
        (SecondCopies::default(), SecondCopies::All),
        (SecondCopies::Off, SecondCopies::Off),
    ] {
        let mut world = World::new();
        world.state.second_copies = before;
        world.running("plain");
        let protected = CreateVm {
            ha: true,
            ..world.vm("protected")
        };
        world.ok(protected);
        assert_eq!(world.find("protected").schedule, None);

        for node in [1, 2] {
            world.install(node, &[features::RELEASE_0_8]);
        }
        world.upgrade();
        assert_eq!(world.state.second_copies, after);
        assert_eq!(world.find("protected").schedule.unwrap().replicas, 2);
        assert_eq!(world.find("plain").schedule, None);

        // A later choice lasts, also if the leader repeats its command.
        world.state.second_copies = SecondCopies::Sandboxes;
        let features = set(&[features::RELEASE_0_8]);
        world.ok(EnableFeatures { features });
        assert_eq!(world.state.second_copies, SecondCopies::Sandboxes);
    }
}

#[test]
fn a_new_cluster_starts_with_the_present_rules() {
    let mut world = World::new();
    world.state = State::new();
    world.ok(Found {
        cluster: ClusterId(1),
        name: "n1".into(),
        address: "h1:7000".into(),
        features: features::supported().clone(),
    });

    let state = &world.state;
    assert_eq!(
        (state.version, &state.features),
        (THIRD, features::supported())
    );
    assert_eq!(state.second_copies, SecondCopies::All);
    assert!(
        state
            .events
            .iter()
            .all(|(_, event)| event.kind != EventKind::ClusterUpgraded)
    );
}

#[test]
fn a_migration_does_not_wait_for_nodes_but_the_next_release_does() {
    let mut world = World::new();
    world.install(1, &[features::RELEASE_0_9]);
    world.ok(Migrate { reaches_0_8: false });
    assert!(world.state.needs_migration());

    world.ok(Migrate::CURRENT);
    assert!(!world.state.needs_migration());
    assert_eq!(world.state.next_upgrade(), None);
    assert_eq!(world.nodes_without(features::RELEASE_0_9), ["n2"]);
}
