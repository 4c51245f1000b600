//! Tests for the disk space of snapshots, its quota, and the capture that a VM builds on.

use super::*;

/// Size of the stream in [`content`].
const STREAM: u64 = 1_000;

fn parts(parts: &[(FileId, u64)]) -> Vec<FileUse> {
    let part = |&(file, bytes): &(FileId, u64)| FileUse { file, bytes };
    parts.iter().map(part).collect()
}

impl World {
    /// Takes a snapshot of the VM `a`. `change` adjusts its content.
    fn take_snapshot(&mut self, name: &str, change: impl FnOnce(&mut Content)) -> SnapshotId {
        let operation = self.capture("a", Some(name));
        let mut content = content(operation);
        change(&mut content);
        self.ok(SnapshotReady { operation, content });
        operation.snapshot()
    }

    /// Takes a snapshot of the VM `a` that needs these parts of files.
    fn take_layered(
        &mut self,
        name: &str,
        memory: &[(FileId, u64)],
        disk: &[(FileId, u64)],
    ) -> SnapshotId {
        self.take_snapshot(name, |content| {
            content.files = SnapshotFiles {
                memory: parts(memory),
                disk: parts(disk),
                added_bytes: 7,
            };
        })
    }

    /// What deleting a snapshot frees beside its stream. Checks that a list and a single request agree.
    fn freed(&self, id: SnapshotId) -> u64 {
        let (state, snapshot) = (&self.state, &*self.state.snapshots[&id]);
        let listed = SnapshotSpace::of(state, state.snapshots.values().map(|one| &**one));
        let freed = SnapshotSpace::of(state, [snapshot]).freed_by(snapshot);
        assert_eq!(listed.freed_by(snapshot), freed);
        freed - STREAM
    }

    fn added(&self, id: SnapshotId) -> u64 {
        let content = self.state.snapshots[&id].content.as_ref();
        content.unwrap().added_bytes()
    }

    fn delete_snapshot(&mut self, name: &str) {
        self.ok(DeleteSnapshot {
            snapshot: name.into(),
        });
    }
}

/// Three snapshots of the VM `a`. Each one replaces some pages of the earlier memory files.
fn history() -> (World, [SnapshotId; 3]) {
    let mut world = World::new();
    world.running("a");
    let ids = [
        world.take_layered("one", &[(1, 500)], &[(1, 5)]),
        world.take_layered("two", &[(1, 400), (2, 130)], &[(2, 6), (1, 5)]),
        world.take_layered(
            "three",
            &[(1, 390), (2, 100), (3, 50)],
            &[(3, 8), (2, 6), (1, 5)],
        ),
    ];
    (world, ids)
}

#[test]
fn deleting_a_snapshot_frees_what_nobody_else_needs() {
    let (mut world, ids @ [one, _, three]) = history();
    assert_eq!(world.added(one), 7);
    // The VM needs all files of its latest capture.
    assert_eq!(ids.map(|id| world.freed(id)), [100, 30, 0]);
    world.delete("a");
    assert_eq!(ids.map(|id| world.freed(id)), [100, 30, 50 + 8]);
    world.delete_snapshot("two");
    assert_eq!([one, three].map(|id| world.freed(id)), [110, 150 + 14]);
}

#[test]
fn an_owner_uses_each_file_once_at_its_largest_part() {
    let (mut world, _) = history();
    let used = |world: &World| world.state.snapshot_bytes_of(LOCAL_OWNER);
    assert_eq!(used(&world), 3 * STREAM + 500 + 130 + 50 + 19);
    assert_eq!(world.state.snapshot_bytes_of("ann"), 0);
    world.delete_snapshot("one");
    assert_eq!(used(&world), 2 * STREAM + 400 + 130 + 50 + 19);
}

#[test]
fn a_lost_snapshot_takes_no_space() {
    let (mut world, [one, two, _]) = history();
    Arc::make_mut(world.state.snapshots.get_mut(&one).unwrap())
        .nodes
        .clear();
    let lost = &*world.state.snapshots[&one];
    assert_eq!(SnapshotSpace::of(&world.state, [lost]).freed_by(lost), 0);
    assert_eq!(world.freed(two), 10 + 30);
}

#[test]
fn a_vm_builds_on_its_latest_capture_until_it_boots_again() {
    let (mut world, [_, _, three]) = history();
    let builds_on = |world: &World| world.find("a").builds_on().map(|last| last.snapshot);
    assert_eq!(builds_on(&world), Some(three));
    world.delete_snapshot("three");
    assert_eq!(builds_on(&world), Some(three));
    world.power("a", PowerAction::Restart).unwrap();
    assert_eq!(builds_on(&world), None);
}

#[test]
fn the_disk_of_a_moved_vm_keeps_its_layers() {
    let (mut world, [_, _, three]) = history();
    let other = world.running("b");
    world.delete("a");
    world.state.vms.change(&other, |vm| vm.disk = Some(vec![3]));
    assert_eq!(world.freed(three), 50);
}

#[test]
fn flat_snapshots_share_their_base() {
    let mut world = World::new();
    world.running("a");
    let one = world.take_snapshot("one", |_| {});
    let two = world.take_snapshot("two", |content| {
        (content.base, content.report.new_base) = (one.0, false);
        content.layers.push(one.0);
    });
    assert_eq!(world.find("a").builds_on(), None);
    assert_eq!(world.added(one), 256 * MIB + STREAM + 2_000);
    assert_eq!(world.added(two), STREAM + 2_000);
    let used = world.state.snapshot_bytes_of(LOCAL_OWNER);
    assert_eq!(used, world.added(one) + world.added(two));
    assert_eq!([one, two].map(|id| world.freed(id)), [0, 0]);
    world.delete("a");
    assert_eq!([one, two].map(|id| world.freed(id)), [0, 2_000]);
    world.delete_snapshot("two");
    assert_eq!(world.freed(one), 256 * MIB + 2_000);
}

#[test]
fn a_full_quota_refuses_captures_but_not_forks_of_snapshots() {
    let (mut world, _) = history();
    let limit = |bytes| SetQuota {
        owner: LOCAL_OWNER.into(),
        quota: Quota {
            snapshot_bytes: Some(bytes),
            ..Quota::default()
        },
    };
    world.ok(limit(world.state.snapshot_bytes_of(LOCAL_OWNER)));
    let capture = world.capture_command("a", None);
    assert_eq!(
        world.refused(capture.clone()).to_string(),
        "the quota of owner \"admin\" is exceeded: 3.6 KiB of 3.6 KiB of snapshot space are used, and this needs a \
         new snapshot"
    );
    let fork = world.fork_command(ForkSource::Vm("a".into()), 1, None);
    assert!(matches!(world.refused(fork), Rejection::OverQuota { .. }));
    let source = ForkSource::Snapshot {
        snapshot: "two".into(),
        vm: None,
    };
    let fork = world.fork_command(source, 1, None);
    world.ok(fork);
    world.delete_snapshot("one");
    world.ok(capture);
}

#[test]
fn a_file_of_several_lineages_counts_once() {
    let mut world = World::new();
    for (name, own) in [("one", 2), ("two", 3)] {
        world.running("a");
        world.take_layered(name, &[(1, 500), (own, 10)], &[]);
        world.delete("a");
    }
    assert_eq!(world.state.snapshot_bytes_of(LOCAL_OWNER), 520 + 2 * STREAM);
}

#[test]
fn the_quota_for_images_counts_a_shared_layer_once() {
    let mut world = World::new();
    assert_eq!(world.state.image_bytes_of(LOCAL_OWNER), 30);
    world.ok(SetQuota {
        owner: LOCAL_OWNER.into(),
        quota: Quota {
            image_bytes: Some(40),
            ..Quota::default()
        },
    });

    for (top, fits) in [(3, true), (4, true), (5, false)] {
        let mut image = world.image(&format!("task-{top}"));
        let disk = image.disk.as_mut().unwrap();
        let blob = std::mem::replace(
            &mut disk.blob,
            Blob {
                sha256: [top; 32],
                size_bytes: 5,
            },
        );
        disk.lower = vec![DiskLayer { blob, origin: None }];
        assert_eq!(world.apply(image).is_ok(), fits);
    }
    assert_eq!(world.state.image_bytes_of(LOCAL_OWNER), 40);
    assert_eq!(world.state.image_bytes_of("ann"), 0);
}
