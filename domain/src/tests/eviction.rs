//! Tests for evictions: what may go, and what never does.

use proptest::{collection::vec, prelude::*};

use super::*;
use EvictionGround::{BuildCache, HeldBy};

const STEP_LIFE: Life = Life::Until(1_000_000);

/// Two nodes. The first holds an image and a snapshot of it, which is on disk and has no VM.
struct Held {
    world: World,
    image: Holding,
    snapshot: Holding,
}

impl Held {
    fn named(name: &str) -> Self {
        let mut world = World::new();
        world.state.version = version::THIRD;
        world.state.features.insert(features::EVICTION.to_owned());
        let import = ImportImage {
            cmdline: BUILD_MARK.into(),
            ..world.image(name)
        };
        let image = Holding::Image(import.id);
        world.ok(import);

        let create = CreateVm {
            image: name.into(),
            node: Some("n1".into()),
            ..world.vm("a")
        };
        world.ok(create);
        world.report(world.find("a").id, Phase::Running);
        let capture = CreateSnapshot {
            life: STEP_LIFE,
            ..world.capture_command("a", Some(name))
        };
        let operation = world.begun(capture);
        world.ready(operation);

        let snapshot = operation.snapshot();
        let checksums = Checksums {
            layers: vec![0; content(operation).layers.len()],
            ..Checksums::default()
        };
        world.ok(SecureSnapshot {
            snapshot,
            node: 1,
            checksums,
        });
        world.delete("a");
        Self {
            world,
            image,
            snapshot: Holding::Snapshot(snapshot),
        }
    }

    fn on_both_nodes() -> Self {
        let mut held = Self::named("gold");
        held.fetch(2);
        held
    }

    fn fetch(&mut self, node: NodeId) {
        for object in [self.image, self.snapshot] {
            match object {
                Holding::Image(image) => self.world.ok(ReportImage { image, node }),
                Holding::Snapshot(snapshot) => self.world.ok(HoldSnapshot { snapshot, node }),
            };
        }
    }

    /// Returns whether `node` is without the object afterwards.
    fn evict(&mut self, node: NodeId, object: Holding, ground: EvictionGround) -> bool {
        self.world.ok(Evict {
            node,
            evictions: vec![Eviction { object, ground }],
        });
        !self.world.state.is_held_by(object, node)
    }
}

#[test]
fn of_two_nodes_that_rely_on_each_other_one_keeps_its_copy() {
    let mut held = Held::on_both_nodes();
    assert!(
        !held.evict(1, held.image, HeldBy(2)),
        "its snapshot needs it"
    );

    for object in [held.snapshot, held.image] {
        assert!(!held.evict(1, object, HeldBy(1)));
        assert!(held.evict(1, object, HeldBy(2)));
        assert!(!held.evict(2, object, HeldBy(1)));
        assert!(!held.evict(2, object, BuildCache(STEP_LIFE)));
    }
}

#[test]
fn requested_copies_and_ready_forks_keep_a_copy() {
    let mut held = Held::on_both_nodes();
    let replicate = |replicas| ReplicateSnapshot {
        snapshot: "gold".into(),
        vm: None,
        replicas,
        is_everywhere: false,
        candidates: online([1, 2]),
    };
    let warm = |count| WarmSnapshot {
        snapshot: "gold".into(),
        vm: None,
        count,
    };

    held.world.ok(replicate(2));
    assert!(!held.evict(2, held.snapshot, HeldBy(1)));
    held.world.ok(replicate(1));
    held.world.ok(warm(1));
    assert!(!held.evict(2, held.snapshot, HeldBy(1)));
    held.world.ok(warm(0));
    assert!(held.evict(2, held.snapshot, HeldBy(1)));

    held.world.ok(SetImageCopies {
        image: "gold".into(),
        nodes: [2].into(),
    });
    assert!(!held.evict(2, held.image, HeldBy(1)));
}

#[test]
fn no_copy_stays_requested_of_a_removed_node() {
    let mut held = Held::on_both_nodes();
    held.world.ok(SetImageCopies {
        image: "gold".into(),
        nodes: [1, 2].into(),
    });
    held.world.ok(DeleteNode {
        node: "n2".into(),
        force: true,
    });

    let image = names::image(&held.world.state, &held.world.by, "gold").unwrap();
    assert_eq!(image.copies, [1].into());
}

#[test]
fn a_fork_keeps_the_copy_of_its_node() {
    let mut held = Held::on_both_nodes();
    let fork = held.world.fork_command(
        ForkSource::Snapshot {
            snapshot: "gold".into(),
            vm: None,
        },
        1,
        Some("child"),
    );
    let operation = held.world.begun(fork);
    let node = held.world.find("child").node;
    let other = HeldBy(3 - node);

    assert!(!held.evict(node, held.snapshot, other));
    held.world.children(operation, &[(0, "")]);
    assert!(!held.evict(node, held.snapshot, other));

    let before = held.world.state.clone();
    held.world.delete("child");
    assert_eq!(
        held.world.state.used_since(&before, node),
        [held.image, held.snapshot].into()
    );
    assert!(held.evict(node, held.snapshot, other));
}

#[test]
fn a_copy_on_a_draining_node_does_not_count() {
    let mut held = Held::on_both_nodes();
    held.world.drain("n2");
    assert!(!held.evict(1, held.snapshot, HeldBy(2)));
    assert!(held.evict(2, held.snapshot, HeldBy(1)));
}

#[test]
fn the_cache_of_a_build_is_deleted_unless_it_was_used_meanwhile() {
    let mut held = Held::named("fpbuild-1");
    assert!(!held.evict(1, held.image, BuildCache(Life::Unbounded)));

    let life = Life::Until(2_000_000);
    held.world.ok(SetLife {
        object: ObjectName::Snapshot("fpbuild-1".into()),
        life,
    });
    assert!(!held.evict(1, held.snapshot, BuildCache(STEP_LIFE)));
    assert!(held.evict(1, held.snapshot, BuildCache(life)));
    assert!(held.evict(1, held.image, BuildCache(Life::Unbounded)));
    assert_eq!(held.world.state.holders_of(held.image), None);
    assert_eq!(held.world.state.holders_of(held.snapshot), None);
}

fn ground() -> impl Strategy<Value = EvictionGround> {
    prop_oneof![
        4 => (1..5u64).prop_map(HeldBy),
        1 => Just(BuildCache(STEP_LIFE)),
        1 => Just(BuildCache(Life::Unbounded)),
    ]
}

proptest! {
    /// In each step, a node proposes arbitrary evictions, or fetches everything if it has none.
    #[test]
    fn the_last_copy_of_what_is_named_never_goes(
        steps in vec((1..4u64, vec((any::<bool>(), ground()), 0..4)), 0..40),
    ) {
        // As for a template, the image is that of a build, and only the snapshot has a user's name.
        let mut held = Held::named("fpbuild-1");
        held.world.ok(TagSnapshot { snapshot: "fpbuild-1".into(), name: "gold".into() });
        held.world.join("n3");

        for (node, wishes) in steps {
            if wishes.is_empty() {
                held.fetch(node);
            }
            let evictions = wishes.into_iter().map(|(is_image, ground)| Eviction {
                object: if is_image { held.image } else { held.snapshot },
                ground,
            });
            held.world.ok(Evict { node, evictions: evictions.collect() });

            let state = &held.world.state;
            let holders = state.holders_of(held.snapshot).unwrap();
            prop_assert!(!holders.is_empty());
            prop_assert!(holders.is_subset(state.holders_of(held.image).unwrap()));
        }
    }
}

#[test]
fn free_space_does_not_decide_which_copy_of_an_image_stays_requested() {
    let held = Held::named("gold");
    let state = &held.world.state;
    let mut image = state.images.values().last().unwrap().as_ref().clone();
    image.nodes = [1, 2].into();

    for requested in [[1, 2].into(), [].into()] {
        image.copies = requested;
        for disks_mib in [[10, 20], [20, 10]] {
            let candidates = [1, 2].map(|node| Candidate {
                node,
                room: Some(Room {
                    memory_mib: 0,
                    disk_mib: disks_mib[node as usize - 1],
                }),
            });
            assert_eq!(state.nodes_for_image(&image, 1, &candidates), [1].into());
        }
    }

    image.copies = [2].into();
    assert_eq!(state.nodes_for_image(&image, 1, &[]), [2].into());
}
