//! Tests for scheduled snapshots: when they are taken, how many are kept, and when they are deleted.

use super::*;

const EVERY: Millis = 60_000;

/// A VM with a schedule that keeps `keep` snapshots on `replicas` nodes each.
fn world(keep: u32, replicas: u32) -> (World, VmId) {
    let mut world = World::new();
    let id = world.running("a");
    world.ok(protect(keep, replicas));
    (world, id)
}

/// Like [`world`] with one kept snapshot, in a cluster of this release that has a setting for second copies.
fn world_with_setting(scope: SecondCopies, replicas: u32) -> (World, VmId) {
    let mut world = World::new();
    let id = world.running("a");
    for feature in [features::RELEASE_0_8, features::SECOND_COPIES] {
        world.state.features.insert(feature.to_owned());
    }
    world.state.second_copies = scope;
    world.ok(protect(1, replicas));
    (world, id)
}

fn protect(keep: u32, replicas: u32) -> ProtectVm {
    ProtectVm {
        vm: "a".into(),
        ha: None,
        snapshots: Some(ScheduleChange::Follow(Schedule {
            every: EVERY,
            keep,
            replicas,
        })),
        candidates: online([1, 2]),
    }
}

impl World {
    fn take_command(&mut self, vm: VmId) -> TakeScheduled {
        TakeScheduled {
            operation: OperationId(self.id()),
            vm,
            node: self.state.vms[&vm].node,
            candidates: online([1, 2]),
            expires_at: self.now + 60_000,
        }
    }

    /// Takes a due snapshot and reports it as written to disk.
    fn taken(&mut self, vm: VmId) -> SnapshotId {
        let take = self.take_command(vm);
        let operation = self.begun(take);
        self.ready(operation);
        let snapshot = operation.snapshot();
        let node = self.state.vms[&vm].node;
        let content = self.state.snapshots[&snapshot].content.as_ref();
        let layers = content.map_or(0, |content| content.layers.len());
        self.ok(SecureSnapshot {
            snapshot,
            node,
            checksums: Checksums {
                base: 1,
                memory: vec![],
                layers: vec![1; layers],
            },
        });
        self.now += EVERY;
        snapshot
    }

    fn copied(&mut self, snapshot: SnapshotId) {
        for node in [1, 2] {
            self.ok(HoldSnapshot { snapshot, node });
        }
    }

    fn snapshots_there(&self) -> Vec<SnapshotId> {
        self.state.snapshots.values().map(|one| one.id).collect()
    }

    fn due(&self, vm: VmId) -> Vec<VmId> {
        let node = self.state.vms[&vm].node;
        self.state
            .snapshots_due(node, self.now, 2, &Default::default())
    }
}

#[test]
fn one_is_taken_at_a_time_and_what_was_missed_is_not_made_up_for() {
    let (mut world, vm) = world(3, 1);
    assert_eq!(world.due(vm), [vm]);
    let take = world.take_command(vm);
    let operation = world.begun(take);
    assert_eq!(world.due(vm), []);
    world.now += 5 * EVERY;
    // The next snapshot is due while the previous capture is still in progress.
    assert_eq!(world.due(vm), []);
    let take = world.take_command(vm);
    world.wrong_state(take);
    world.ready(operation);
    assert_eq!(world.due(vm), [vm]);
    let take = world.take_command(vm);
    let operation = world.begun(take);
    world.ready(operation);
    assert_eq!(world.due(vm), []);
    let take = world.take_command(vm);
    world.wrong_state(take);
    world.now += EVERY - 1;
    assert_eq!(world.due(vm), []);
    world.now += 1;
    assert_eq!(world.due(vm), [vm]);
    // A failed snapshot leaves nothing behind and is not retried before the next one is due.
    let take = world.take_command(vm);
    let operation = world.begun(take);
    world.ok(FailOperation {
        operation,
        reason: "no".into(),
        cancelled: false,
        cause: None,
    });
    assert_eq!((world.due(vm), world.snapshots_there().len()), (vec![], 2));
    world.now += EVERY;
    world.report(vm, Phase::Failed);
    assert_eq!(world.due(vm), []);
    world.ok(ProtectVm {
        vm: "a".into(),
        snapshots: Some(ScheduleChange::Stop),
        ha: None,
        candidates: vec![],
    });
    world.report(vm, Phase::Running);
    assert_eq!((world.due(vm), world.snapshots_there().len()), (vec![], 2));
}

#[test]
fn older_ones_go_once_newer_ones_are_held_as_often_as_asked() {
    let (mut world, vm) = world(2, 2);
    let taken = [(); 2].map(|()| world.taken(vm));
    taken.iter().for_each(|one| world.copied(*one));
    let later = [(); 4].map(|()| world.taken(vm));
    // Safe snapshots are kept. Of the others, only the newest are.
    let expected = [taken[0], taken[1], later[2], later[3]];
    assert_eq!(world.snapshots_there(), expected);
    world.copied(later[3]);
    assert_eq!(world.snapshots_there(), [taken[1], later[2], later[3]]);
    world.copied(later[2]);
    assert_eq!(world.snapshots_there(), [later[2], later[3]]);
    // A named snapshot belongs to the user, and a forked one is deleted with its fork.
    world.ok(TagSnapshot {
        snapshot: later[2].to_string(),
        name: "gold".into(),
    });
    let source = ForkSource::Snapshot {
        snapshot: later[3].to_string(),
        vm: None,
    };
    let fork = world.fork_command(source, 1, Some("child"));
    world.begun(fork);
    assert_eq!(world.find("child").schedule, None);
    world.ok(protect(1, 1));
    let last = [(); 2].map(|()| world.taken(vm));
    assert_eq!(world.snapshots_there(), [later[2], later[3], last[1]]);
    world.delete("child");
    assert_eq!(world.snapshots_there(), [later[2], last[1]]);
    world.delete("a");
    assert_eq!(world.snapshots_there(), [later[2]]);
}

#[test]
fn they_outlive_the_node_that_their_vm_was_lost_with() {
    let (mut world, vm) = world(2, 2);
    let taken = world.taken(vm);
    world.copied(taken);
    let node = world.state.vms[&vm].node;
    world.ok(DeleteNode {
        node: format!("n{node}"),
        force: true,
    });
    assert_eq!(world.snapshots_there(), [taken]);
}

#[test]
fn what_cannot_be_is_refused() {
    let (mut world, vm) = world(2, 1);
    let with = |every, keep, replicas| ProtectVm {
        vm: "a".into(),
        ha: None,
        snapshots: Some(ScheduleChange::Follow(Schedule {
            every,
            keep,
            replicas,
        })),
        candidates: online([1, 2]),
    };
    assert_eq!(world.invalid(with(9_999, 3, 1)), "snapshots.every");
    assert_eq!(world.invalid(with(EVERY, 0, 1)), "snapshots.keep");
    assert_eq!(world.invalid(with(EVERY, 3, 0)), "replicas");
    let refused = world.refused(with(EVERY, 3, 3));
    assert!(matches!(refused, Rejection::TooFewNodes { .. }));
    let mut create = world.vm("b");
    create.schedule = Some(Schedule {
        every: EVERY,
        keep: 3,
        replicas: 3,
    });
    let refused = world.refused(create.clone());
    assert!(matches!(refused, Rejection::TooFewNodes { .. }));
    // A shorter interval takes effect at once.
    world.taken(vm);
    world.now -= EVERY;
    world.ok(with(20_000, 3, 1));
    world.now += 20_000;
    assert_eq!(world.due(vm), [vm]);
    let mut elsewhere = world.take_command(vm);
    elsewhere.node = 3 - elsewhere.node;
    world.wrong_state(elsewhere);
}

#[test]
fn without_a_number_of_copies_a_schedule_follows_the_setting_of_the_cluster() {
    for (scope, chosen, wants_copy) in [
        (SecondCopies::All, 0, true),
        (SecondCopies::All, 1, false),
        (SecondCopies::Off, 0, false),
    ] {
        let (mut world, vm) = world_with_setting(scope, chosen);
        let snapshot = world.taken(vm);
        let state = &world.state;
        assert_eq!(
            state.wants_second_copy(&state.snapshots[&snapshot]),
            wants_copy
        );
    }
}

#[test]
fn the_newest_one_with_a_second_copy_stays_until_a_newer_one_has_its_own() {
    let (mut world, vm) = world_with_setting(SecondCopies::All, 0);
    let image = world.state.images.values().next().unwrap().id;
    world.ok(ReportImage { image, node: 2 });
    let copied = world.taken(vm);
    world.copied(copied);

    let [_, newest] = [(); 2].map(|()| world.taken(vm));
    assert_eq!(world.snapshots_there(), [copied, newest]);
    world.copied(newest);
    assert_eq!(world.snapshots_there(), [newest]);
}
