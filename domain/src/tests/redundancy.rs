//! Tests for second copies, the last copies on drained nodes, and objects that only the bucket holds.

use std::collections::BTreeSet;

use super::*;
use EvictionGround::{HeldBy, InBucket};

/// Three nodes. The first has the suspended VM `a`, its snapshot and its image.
struct Asleep {
    world: World,
    id: SnapshotId,
    snapshot: Holding,
    image: Holding,
}

impl Asleep {
    fn sandbox() -> Self {
        Self::new(Some(Sandbox {
            timeout: 60_000,
            ..Sandbox::default()
        }))
    }

    fn new(sandbox: Option<Sandbox>) -> Self {
        let mut world = World::new();
        world.join("n3");
        world.report_capacity(3, capacity());
        world.state.version = version::THIRD;
        world.state.features.extend(
            [
                features::EVICTION,
                features::BUCKET,
                features::SECOND_COPIES,
            ]
            .map(str::to_owned),
        );

        let create = CreateVm {
            node: Some("n1".into()),
            serving: Arc::new(Serving {
                sandbox,
                ..Serving::default()
            }),
            ..world.vm("a")
        };
        world.ok(create);
        world.report(world.find("a").id, Phase::Running);
        let id = world.suspended("a");
        let layers = vec![
            0;
            world.state.snapshots[&id]
                .content
                .as_ref()
                .unwrap()
                .layers
                .len()
        ];
        world.ok(SecureSnapshot {
            snapshot: id,
            node: 1,
            checksums: Checksums {
                layers,
                ..Checksums::default()
            },
        });

        Self {
            id,
            snapshot: Holding::Snapshot(id),
            image: Holding::Image(world.find("a").spec.image),
            world,
        }
    }

    fn record(&mut self) -> &mut Snapshot {
        Arc::make_mut(self.world.state.snapshots.get_mut(&self.id).unwrap())
    }

    fn name_and_delete_vm(&mut self) {
        self.world.ok(TagSnapshot {
            snapshot: self.id.to_string(),
            name: "gold".into(),
        });
        self.world.delete("a");
    }

    fn hold(&mut self, object: Holding, node: NodeId) {
        match object {
            Holding::Image(image) => self.world.ok(ReportImage { image, node }),
            Holding::Snapshot(snapshot) => self.world.ok(HoldSnapshot { snapshot, node }),
        };
    }

    fn lacks_copy(&self) -> bool {
        self.world.state.lacks_second_copy(self.snapshot, |_| true)
    }

    fn upload(&mut self) {
        let settings = BucketSettings {
            location: BucketLocation::default(),
            sealed_secrets: Vec::new(),
            key_id: String::new(),
            owner: 1,
            is_read_only: false,
            backup_every: 1_000,
            keep_backups: 1_000,
        };
        self.world.ok(SetBucket { settings });
        self.bucket().backups.is_adopted = true;

        let mut names = Vec::from_iter(self.record().content.as_ref().unwrap().bucket_files());
        names.extend(
            self.world
                .state
                .images
                .values()
                .flat_map(|image| image.bucket_files()),
        );
        let uploads: UploadIds = names
            .into_iter()
            .map(|file| (file, UploadId(self.world.id())))
            .collect();
        let files = uploads
            .iter()
            .map(|(file, id)| {
                (
                    *file,
                    Uploaded {
                        id: *id,
                        stored_bytes: 1,
                    },
                )
            })
            .collect();
        self.world.ok(BeginUploads { node: 1, uploads });
        self.world.ok(FinishUploads {
            files,
            objects: vec![self.image, self.snapshot],
        });
    }

    fn bucket(&mut self) -> &mut Bucket {
        self.world.state.bucket.as_mut().unwrap()
    }

    /// Returns whether the node has given up the snapshot and the image.
    fn evict(&mut self, node: NodeId, ground: EvictionGround) -> bool {
        let evictions = [self.snapshot, self.image]
            .map(|object| Eviction { object, ground })
            .into();
        self.world.ok(Evict { node, evictions });
        self.world.state.holdings_of(node).next().is_none()
    }
}

#[test]
fn the_setting_says_what_gets_a_second_copy() {
    for (scope, expected) in [
        (SecondCopies::Off, [false, false]),
        (SecondCopies::Sandboxes, [true, false]),
        (SecondCopies::All, [true, true]),
    ] {
        for (mut asleep, expected) in [Asleep::sandbox(), Asleep::new(None)]
            .into_iter()
            .zip(expected)
        {
            asleep.world.ok(SetSecondCopies { scope });
            assert_eq!(asleep.lacks_copy(), expected);
            assert_eq!(asleep.world.state.snapshots.managed().count(), 0);

            asleep.name_and_delete_vm();
            assert_eq!(asleep.lacks_copy(), expected);
        }
    }
}

#[test]
fn snapshots_of_older_agents_are_judged_by_their_vm() {
    for (mut asleep, expected) in [(Asleep::sandbox(), true), (Asleep::new(None), false)] {
        asleep.record().was_sandbox = None;
        assert_eq!(asleep.lacks_copy(), expected);
        asleep.name_and_delete_vm();
        assert!(asleep.lacks_copy());
        asleep.world.state.features.remove(features::SECOND_COPIES);
        assert!(!asleep.lacks_copy());
    }
}

#[test]
fn a_second_copy_needs_its_image_and_only_a_third_is_spare() {
    let mut asleep = Asleep::sandbox();
    asleep.hold(asleep.snapshot, 2);
    assert!(asleep.lacks_copy() && asleep.world.state.has_single_copy(asleep.snapshot));
    assert_eq!(
        asleep
            .world
            .state
            .awaited_holder(asleep.snapshot, &[2].into()),
        Some(1)
    );

    asleep.hold(asleep.image, 2);
    assert!(!asleep.lacks_copy() && !asleep.world.state.has_single_copy(asleep.snapshot));
    assert!(!asleep.evict(2, HeldBy(1)));
    asleep.hold(asleep.snapshot, 3);
    assert!(asleep.evict(2, HeldBy(1)));
}

#[test]
fn an_image_keeps_a_second_copy_unless_a_user_has_chosen_its_nodes() {
    let mut world = World::upgraded();
    world.state.second_copies = SecondCopies::All;
    let image = world.state.images.values().next().unwrap().id;
    let object = Holding::Image(image);
    assert!(world.state.lacks_second_copy(object, |_| true));

    world.ok(ReportImage { image, node: 2 });
    assert!(!world.state.lacks_second_copy(object, |_| true));
    let eviction =
        |state: &State| Retention::of(state, 2).of_image(&state.images[&image], |_| true);
    assert_eq!(eviction(&world.state), Err(Retained::SecondCopy));

    Arc::make_mut(world.state.images.get_mut(&image).unwrap()).copies = [1].into();
    assert!(eviction(&world.state).is_ok());
}

#[test]
fn the_snapshots_of_a_running_build_get_no_second_copy() {
    let mut asleep = Asleep::sandbox();
    asleep
        .world
        .state
        .features
        .insert(features::RELEASE_0_8.to_owned());
    asleep.name_and_delete_vm();
    asleep.record().life = Life::Leased(LeaseId(1));
    assert!(asleep.lacks_copy());
    asleep.record().name = Some(format!("{BUILD_PREFIX}step"));
    assert!(!asleep.lacks_copy());
}

#[test]
fn a_second_copy_does_not_draw_forks_away_from_their_parent() {
    let mut world = World::upgraded();
    let create = CreateVm {
        node: Some("n2".into()),
        ..world.vm("web")
    };
    world.run(create);
    let operation = world.capture("web", Some("gold"));
    world.ready(operation);
    let snapshot = operation.snapshot();
    world.ok(HoldSnapshot { snapshot, node: 1 });

    let fork = Fork {
        candidates: online(1..=2),
        ..world.snapshot_fork("gold", "child")
    };
    world.ok(fork);
    assert_eq!(world.find("child").node, 2);
}

#[test]
fn a_copy_goes_to_the_files_unless_that_node_fails() {
    let mut asleep = Asleep::sandbox();
    asleep.hold(asleep.image, 3);
    let state = &asleep.world.state;
    let choose = |hints: &CopyHints| state.node_for_copy(asleep.snapshot, &online(1..=3), hints, 0);

    let mut hints = CopyHints::default();
    assert_eq!(choose(&hints), Ok(3));
    hints.preferred.insert(2);
    assert_eq!(choose(&hints), Ok(2));
    hints.failures.insert(2, 1);
    assert_eq!(choose(&hints), Ok(3));
    assert_eq!(
        state
            .node_for_copy(asleep.snapshot, &online([1]), &hints, 0)
            .unwrap_err()
            .len(),
        2
    );
}

#[test]
fn a_holder_of_a_snapshot_is_chosen_to_fetch_its_image() {
    let mut asleep = Asleep::sandbox();
    asleep.hold(asleep.snapshot, 3);
    let state = &asleep.world.state;
    let chosen = state.node_for_copy(asleep.snapshot, &online(1..=3), &CopyHints::default(), 0);
    assert_eq!(chosen, Ok(3));
}

#[test]
fn copies_spread_over_equal_nodes() {
    let Asleep { mut world, .. } = Asleep::sandbox();
    let mut counts = [0; 4];
    for number in 0..60 {
        let import = world.image(&format!("i{number}"));
        let image = Holding::Image(import.id);
        world.ok(import);
        counts[world
            .state
            .node_for_copy(image, &online(1..=3), &CopyHints::default(), 0)
            .unwrap() as usize] += 1;
    }
    assert!(counts[2] >= 20 && counts[3] >= 20, "{counts:?}");
}

#[test]
fn a_suspended_vm_is_evicted_only_to_the_clusters_own_bucket() {
    let mut asleep = Asleep::sandbox();
    assert!(!asleep.evict(1, InBucket));
    asleep.upload();
    assert!(!asleep.lacks_copy());

    Arc::make_mut(&mut asleep.bucket().settings).is_read_only = true;
    assert!(!asleep.evict(1, InBucket));
    Arc::make_mut(&mut asleep.bucket().settings).is_read_only = false;
    asleep.bucket().backups.is_adopted = false;
    assert!(!asleep.evict(1, InBucket));
    asleep.bucket().backups.is_adopted = true;
    assert!(asleep.evict(1, InBucket));

    let state = &asleep.world.state;
    assert!(
        !state
            .images
            .values()
            .any(|image| Retention::of(state, 1).keeps_files_of(image))
    );
    assert_eq!(
        state.awaited_holder(asleep.snapshot, &BTreeSet::new()),
        None
    );
}

#[test]
fn only_the_default_copies_of_a_template_yield_to_the_bucket() {
    for (max_copies, is_evicted) in [(2, true), (3, false), (0, false)] {
        let mut asleep = Asleep::sandbox();
        asleep.name_and_delete_vm();
        asleep.hold(asleep.snapshot, 2);
        asleep.record().template.max_copies = max_copies;
        asleep.record().replicas = 2;
        asleep.record().copies = [1, 2].into();
        asleep.upload();

        assert_eq!(asleep.evict(1, InBucket), is_evicted);
        assert_eq!(
            asleep.world.state.copies_to_replace(&online(1..=2), &[]),
            []
        );
        asleep.world.ok(UnsetBucket { force: true });
        assert_eq!(
            asleep
                .world
                .state
                .copies_to_replace(&online(1..=2), &[])
                .len(),
            usize::from(is_evicted)
        );
    }
}

#[test]
fn a_fork_from_the_bucket_belongs_to_an_online_node() {
    for is_evicted in [false, true] {
        let mut asleep = Asleep::sandbox();
        asleep.name_and_delete_vm();
        asleep.upload();
        assert!(!is_evicted || asleep.evict(1, InBucket));

        let source = ForkSource::Snapshot {
            snapshot: "gold".into(),
            vm: None,
        };
        let fork = Fork {
            candidates: online([3]),
            ..asleep.world.fork_command(source, 1, Some("child"))
        };
        let operation = asleep.world.begun(fork);
        assert_eq!(asleep.world.state.operations[&operation].node, 3);
        assert_eq!(asleep.world.find("child").node, 3);
    }
}

#[test]
fn a_protected_vm_is_restored_from_the_bucket() {
    let mut asleep = Asleep::new(None);
    let vm = asleep.world.find("a").id;
    asleep.world.state.vms.change(&vm, |vm| {
        vm.ha = Ha::Restore;
        vm.power = Power::Running;
        vm.phase = Phase::Running;
    });
    assert!(!asleep.world.state.would_restore(1, &online([2])));

    asleep.upload();
    asleep.world.ok(RestoreVms {
        node: 1,
        silent_for: 0,
        candidates: online([2]),
    });
    assert_eq!(asleep.world.find("a").node, 2);
}

#[test]
fn a_drain_ends_with_the_report_on_its_copies() {
    let Asleep { mut world, .. } = Asleep::sandbox();
    world.delete("a");
    world.drain("n1");
    for (since, copies, is_drained) in [
        (world.now - 1, DrainCopies::Complete, false),
        (world.now, DrainCopies::Failing("no room".into()), false),
        (world.now, DrainCopies::Complete, true),
    ] {
        world.ok(ReportDrainCopies {
            node: 1,
            since,
            copies,
        });
        assert_eq!(world.state.is_drained(&world.state.nodes[&1]), is_drained);
    }
}

#[test]
fn an_upload_to_the_former_place_of_a_store_does_not_count() {
    let mut world = World::upgraded();
    let at = |url: &str| SetBucket {
        settings: BucketSettings {
            location: BucketLocation {
                url: url.into(),
                ..Default::default()
            },
            ..Default::default()
        },
    };
    let (file, id) = (BucketFile::Image([1; 32]), UploadId(1));

    world.ok(at("/old"));
    world.ok(BeginUploads {
        node: 1,
        uploads: [(file, id)].into(),
    });
    world.ok(at("/new"));
    world.ok(FinishUploads {
        files: [(
            file,
            Uploaded {
                id,
                stored_bytes: 1,
            },
        )]
        .into(),
        objects: Vec::new(),
    });
    assert!(world.state.bucket.unwrap().files.is_empty());
}
