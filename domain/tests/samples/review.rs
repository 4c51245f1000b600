//! Samples of the records that use the feature `restore-review`.

use std::sync::Arc;

use domain::*;

const FOUND: FoundVm = FoundVm {
    boot: 3,
    condition: FoundCondition::Frozen,
    hardware: FoundHardware {
        cpus: 2,
        memory_bytes: 6,
        has_maxima: true,
        disk_bytes: 8,
        has_other_layers: true,
    },
};

pub fn proposal() -> (String, Proposal) {
    let report = ReportHost {
        node: 2,
        vms: [(VmId(1), FOUND)].into(),
        snapshots: vec![SnapshotId(4)],
        images: vec![ImageId(5)],
        volumes: vec![VolumeId(6)],
    };
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: 1,
        command: report.into(),
    };
    ("restore-review".to_owned(), proposal)
}

pub fn state() -> (String, State) {
    let unconfirmed = Unconfirmed {
        boot: 2,
        was_suspended: true,
        logged: Logged::Changed,
        newest: Some((1, FOUND)),
    };
    let review = Review {
        restored_at: Some(7),
        skipped_nodes: [9].into(),
        unreported: [2].into(),
        unconfirmed: [(VmId(1), unconfirmed)].into(),
        gaps: [(VmId(2), (4, VmGap::SuspendedSince))].into(),
        duplicates: [(VmId(3), 1)].into(),
        unknown: [(2, Unknown::Vm(VmId(6)))].into(),
        kept_vms: [VmId(4)].into(),
        kept_snapshots: [SnapshotId(5)].into(),
    };
    let state = State {
        version: 3,
        review: Arc::new(review),
        ..State::new()
    };
    ("restore-review".to_owned(), state)
}

pub fn with_last_reset(mut state: State) -> (String, State) {
    state.features.insert("rescues".to_owned());
    let vm = state.vms.values().next().unwrap().id;
    let reset = LastReset {
        boot: 1,
        to: SnapshotId(5),
    };
    state.vms.change(&vm, |vm| vm.last_reset = Some(reset));
    let snapshot = Snapshot {
        last_reset: Some(reset),
        ..Snapshot::clone(state.snapshots.values().next().unwrap())
    };
    state.snapshots.insert(snapshot.id, Arc::new(snapshot));
    ("rescues".to_owned(), state)
}

pub fn trial() -> (String, State) {
    let state = State {
        version: 3,
        is_trial: true,
        ..State::new()
    };
    ("restore-review.trial".to_owned(), state)
}
