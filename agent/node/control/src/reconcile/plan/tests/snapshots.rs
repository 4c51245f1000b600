//! Tests of fetching, securing, verifying and collecting the files of snapshots.

use std::collections::BTreeSet;

use domain::{CaptureReport, Captured, Content, FileUse, LastCapture, Snapshot, Tombstone};
use proptest::prelude::*;

use super::*;

/// Returns a snapshot of this node.
pub(super) fn snapshot(id: u128, safety: Safety) -> Snapshot {
    let report = CaptureReport {
        pause_us: 0,
        agent_pause_us: 0,
        ahead_us: 0,
        stop_us: 0,
        disk_us: 0,
        devices_us: 0,
        scan_us: 0,
        copy_us: 0,
        cont_us: 0,
        write_us: 0,
        rounds: 0,
        ahead_bytes: 0,
        paused_bytes: 0,
        new_base: true,
        live: true,
        note: String::new(),
    };
    let content = Content {
        processor: String::new(),
        base: id,
        stream: id,
        layers: vec![],
        accelerator: Accelerator::Tcg,
        cpu_model: "max".into(),
        cpu_features: Default::default(),
        qemu_version: "10.0.2".into(),
        machine: "microvm".into(),
        devices: vec![],
        agent: false,
        base_bytes: 0,
        stream_bytes: 0,
        stream_checksum: 0,
        layer_bytes: 0,
        files: Default::default(),
        safety,
        report,
    };
    let owner = vm(1, Power::Running, Phase::Running, 1, 1, VmSource::Image);
    Snapshot {
        id: SnapshotId(id),
        name: None,
        ownership: owner.ownership.clone(),
        vm: Captured::of(&owner),
        parent: None,
        nodes: [NODE].into(),
        spec: owner.spec,
        family: None,
        member: None,
        lineage: VmId(1),
        operation: OperationId(0),
        content: Some(content),
        lost: String::new(),
        warm: 0,
        replicas: 0,
        copies: BTreeSet::new(),
        is_in_bucket: false,
        is_scheduled: false,
        template: Default::default(),
        note: Default::default(),
        boot: None,
        imported: Default::default(),
        unsynced: None,
        was_sandbox: None,
        last_reset: None,
        life: Default::default(),
        created_at: 0,
        checkpoint: None,
        trail: None,
    }
}

#[test]
fn a_copy_needs_checksums_and_a_local_image() {
    let mut state = State::new();
    let mut copies: Vec<Snapshot> = (1..=6).map(|id| snapshot(id, on_disk())).collect();
    for copy in &mut copies {
        (copy.nodes, copy.copies) = ([2].into(), [NODE, 2].into());
    }
    // Not to be fetched: one exists on no node, one needs no copy here, and one is not on disk yet.
    copies[0].nodes.clear();
    copies[1].copies = [2, 3].into();
    copies[2].content.as_mut().unwrap().safety = Safety::Memory;
    for copy in copies {
        state.snapshots.insert(copy.id, Arc::new(copy));
    }
    let mut observed = idle_node();
    let image = Action::FetchImage(IMAGE);
    assert_eq!(plan(&state, NODE, 50, &observed), [image]);
    observed.images.insert(IMAGE);
    let fetched = |id| Action::FetchSnapshot(SnapshotId(id));
    let all = [4, 5, 6].map(fetched);
    assert_eq!(plan(&state, NODE, 50, &observed), all);
    observed.coming.insert(SnapshotId(5));
    let others = [4, 6].map(fetched);
    assert_eq!(plan(&state, NODE, 50, &observed), others);
    let actions = plan(&state, NODE, 50, &observed);
    observed.coming.clear();
    carry_out(&mut state, &mut observed, actions);
    assert_eq!(plan(&state, NODE, 50, &observed), [fetched(5)]);
}

fn on_disk() -> Safety {
    Safety::Disk(Checksums {
        base: 1,
        memory: vec![],
        layers: vec![],
    })
}

fn any_files() -> impl Strategy<Value = Option<FilesStatus>> {
    prop_oneof![
        3 => Just(Some(FilesStatus::Good)),
        2 => Just(Some(FilesStatus::Unverified)),
        1 => Just(Some(FilesStatus::Damaged("a bit".into()))),
        1 => Just(Some(FilesStatus::Gone)),
        1 => Just(None),
    ]
}

proptest! {
    #[test]
    fn each_snapshot_ends_safe_on_disk_or_lost(files in proptest::collection::vec((any_files(), any::<bool>()), 1..6)) {
        let (mut state, mut observed) = (State::new(), idle_node());
        for (id, (files, secured)) in (1u128..).zip(&files) {
            let safety = if *secured { on_disk() } else { Safety::Memory };
            state.snapshots.insert(SnapshotId(id), Arc::new(snapshot(id, safety)));
            if let Some(files) = files {
                observed.snapshots.insert(SnapshotId(id), files.clone());
            }
        }
        for _ in 0..20 {
            let actions = plan(&state, NODE, 0, &observed);
            let works = |action: &&Action| matches!(action, Action::Secure(_) | Action::Verify(_));
            prop_assert!(actions.iter().filter(works).count() <= 1, "one at a time");
            carry_out(&mut state, &mut observed, actions);
        }
        prop_assert_eq!(plan(&state, NODE, 0, &observed), vec![]);
        for (id, (files, secured)) in (1u128..).zip(files) {
            let found = &state.snapshots[&SnapshotId(id)];
            let safe = found.content.as_ref().unwrap().safety != Safety::Memory;
            match files {
                Some(FilesStatus::Good | FilesStatus::Unverified) => {
                    prop_assert!(safe && !found.nodes.is_empty());
                    prop_assert_eq!(&observed.snapshots[&found.id], &FilesStatus::Good);
                }
                Some(FilesStatus::Damaged(_) | FilesStatus::Gone) => prop_assert!(found.nodes.is_empty()),
                None => prop_assert_eq!(safe, secured, "unchecked snapshots stay as they are"),
            }
        }
    }
}

#[test]
fn a_large_host_syncs_one_snapshot_of_each_of_several_vms() {
    let (mut state, mut observed) = (State::new(), idle_node());
    for (id, vm) in [(5, 1), (6, 1), (7, 2), (8, 3), (9, 4)] {
        let mut unsynced = snapshot(id, Safety::Memory);
        unsynced.vm.vm = VmId(vm);
        observed.snapshots.insert(unsynced.id, FilesStatus::Good);
        state.snapshots.insert(unsynced.id, Arc::new(unsynced));
    }
    observed.sizing.syncs = 3;
    observed.storing.insert(VmId(2));

    let secure = |id| Action::Secure(SnapshotId(id));
    assert_eq!(plan(&state, NODE, 0, &observed), [secure(5), secure(8)]);
}

#[test]
fn nothing_starts_from_a_snapshot_before_it_is_verified() {
    let (mut state, mut observed) = (State::new(), idle_node());
    for id in [5, 6] {
        let files = (SnapshotId(id), Arc::new(snapshot(id, on_disk())));
        state.snapshots.insert(files.0, files.1);
        observed
            .snapshots
            .insert(SnapshotId(id), FilesStatus::Unverified);
    }
    let source = VmSource::Snapshot(SnapshotId(6));
    let fork = vm(3, Power::Running, Phase::Pending, 1, 0, source);
    state.vms.insert(fork.id, Arc::new(fork));
    observed.images.insert(IMAGE);
    let mut under_way = operation(OperationId(0), 10);
    under_way.vm = None;
    under_way.snapshot = SnapshotId(6);
    state
        .operations
        .insert(under_way.id, Arc::new(under_way.clone()));
    // The snapshot that an operation needs comes first.
    let verify = Action::Verify(SnapshotId(6));
    assert_eq!(plan(&state, NODE, 0, &observed), [verify]);
    observed.storing.insert(VmId(99));
    assert_eq!(plan(&state, NODE, 0, &observed), []);
    observed.snapshots.insert(SnapshotId(6), FilesStatus::Good);
    let actions = plan(&state, NODE, 0, &observed);
    assert!(actions.contains(&Action::Run(under_way.id)), "{actions:?}");
    assert!(matches!(actions[0], Action::Restore { .. }), "{actions:?}");
}

#[test]
fn a_remote_snapshot_is_fetched_before_a_fork_starts() {
    let (mut state, mut observed) = (State::new(), idle_node());
    let mut far = snapshot(9, on_disk());
    far.nodes = [NODE + 1].into();
    let fork = vm(
        5,
        Power::Running,
        Phase::Pending,
        1,
        0,
        VmSource::Snapshot(far.id),
    );
    observed.images.insert(fork.spec.image);
    state.snapshots.insert(far.id, Arc::new(far.clone()));
    state.vms.insert(fork.id, Arc::new(fork));
    assert_eq!(
        plan(&state, NODE, 0, &observed),
        [Action::FetchSnapshot(far.id)]
    );
    observed.coming.insert(far.id);
    assert_eq!(
        plan(&state, NODE, 0, &observed),
        [],
        "the snapshot is being fetched"
    );
    far.nodes.insert(NODE);
    state.snapshots.insert(far.id, Arc::new(far));
    let actions = plan(&state, NODE, 0, &observed);
    assert!(matches!(actions[0], Action::Restore { .. }), "{actions:?}");
}

#[test]
fn files_of_prepared_forks_are_not_collected() {
    let id = OperationId(1 << 20).snapshot();
    let (mut state, mut observed) = (State::new(), idle_node());
    let tombstone = Tombstone {
        nodes: [NODE].into(),
        name: "gone".into(),
        created_at: 0,
    };
    state.tombstones.insert(ObjectId::Snapshot(id), tombstone);
    observed.pinned.insert(id);
    assert_eq!(plan(&state, NODE, 50, &observed), []);
    observed.pinned.clear();
    let collect = Action::Collect(vec![ObjectId::Snapshot(id)]);
    assert_eq!(plan(&state, NODE, 50, &observed), [collect]);
}

#[test]
fn a_holder_syncs_its_copy_although_another_was_faster() {
    let (mut state, mut observed) = (State::new(), idle_node());
    let held = snapshot(1, on_disk());
    observed.snapshots.insert(held.id, FilesStatus::Good);
    state.snapshots.insert(held.id, Arc::new(held.clone()));
    assert_eq!(plan(&state, NODE, 50, &observed), []);

    observed.unsynced.insert(held.id);
    assert_eq!(plan(&state, NODE, 50, &observed), [Action::Secure(held.id)]);
}

#[test]
fn a_deleted_vm_stays_until_its_capture_is_reported() {
    let (id, deleted) = (OperationId(1 << 20), VmId(1));
    let (mut state, mut observed) = (State::new(), idle_node());
    set_phase(&mut observed, deleted, VmPhase::Running { boot: 1 });
    let tombstone = Tombstone {
        nodes: [NODE].into(),
        name: "gone".into(),
        created_at: 0,
    };
    state.tombstones.insert(ObjectId::Vm(deleted), tombstone);
    state.operations.insert(id, Arc::new(operation(id, 100)));
    observed.operations.insert(id);

    let reported = snapshot(id.snapshot().0, on_disk());
    let unreported = Snapshot {
        content: None,
        ..reported.clone()
    };
    state.snapshots.insert(id.snapshot(), Arc::new(unreported));
    assert_eq!(plan(&state, NODE, 50, &observed), []);

    state.snapshots.insert(id.snapshot(), Arc::new(reported));
    assert!(plan(&state, NODE, 50, &observed).contains(&Action::Destroy(deleted)));
}

#[test]
fn a_vm_boots_again_only_once_its_capture_is_reported() {
    let id = OperationId(1 << 20);
    let (mut state, mut observed) = (State::new(), idle_node());
    let restarted = vm(1, Power::Running, Phase::Pending, 2, 1, VmSource::Image);
    observed.images.insert(restarted.spec.image);
    state.vms.insert(restarted.id, Arc::new(restarted));
    state.operations.insert(id, Arc::new(operation(id, 100)));
    observed.operations.insert(id);

    let reported = snapshot(id.snapshot().0, on_disk());
    let unreported = Snapshot {
        content: None,
        ..reported.clone()
    };
    for (snapshot, boots) in [(unreported, false), (reported, true)] {
        state.snapshots.insert(id.snapshot(), Arc::new(snapshot));
        let actions = plan(&state, NODE, 50, &observed);
        assert_eq!(
            actions.contains(&Action::Boot {
                vm: VmId(1),
                boot: 2
            }),
            boots,
            "{actions:?}"
        );
    }
}

#[test]
fn a_node_trims_only_files_of_which_it_knows_all_uses() {
    let layered = |id, files: &[u128], node| {
        let mut snapshot = snapshot(id, on_disk());
        let memory = files.iter().map(|file| FileUse {
            file: *file,
            bytes: 1,
        });
        snapshot.content.as_mut().unwrap().files.memory = memory.collect();
        snapshot.nodes = [node].into();
        snapshot
    };
    let known = |snapshots: &[&Snapshot], vm: Option<&Vm>| -> Vec<u128> {
        let mut state = State::new();
        for snapshot in snapshots {
            state
                .snapshots
                .insert(snapshot.id, Arc::new((*snapshot).clone()));
        }
        if let Some(vm) = vm {
            state.vms.insert(vm.id, Arc::new(vm.clone()));
        }
        let files =
            crate::reconcile::trim::known_files(&state, NODE, &Default::default()).into_iter();
        files
            .map(|file| file.0.parse::<VmId>().unwrap().0)
            .collect()
    };
    let (first, second) = (layered(11, &[1, 2], NODE), layered(12, &[1, 3], NODE));
    assert_eq!(known(&[&first, &second], None), [1, 2, 3]);
    assert_eq!(
        known(&[&first, &layered(12, &[1, 3], 2)], None),
        [2],
        "a snapshot elsewhere"
    );
    assert_eq!(
        known(&[&first, &snapshot(1, on_disk())], None),
        [2],
        "a flat snapshot"
    );

    let mut writer = vm(1, Power::Running, Phase::Running, 1, 1, VmSource::Image);
    let files = second.content.clone().unwrap().files;
    writer.last_capture = Some(Arc::new(LastCapture {
        boot: 1,
        snapshot: second.id,
        files,
    }));
    assert_eq!(
        known(&[&first], Some(&writer)),
        [1, 2, 3],
        "its record is here"
    );
    writer.node = 2;
    assert_eq!(known(&[&first, &second], Some(&writer)), [1, 2, 3]);
    assert_eq!(
        known(&[&first], Some(&writer)),
        [2],
        "its last snapshot was deleted"
    );
}
