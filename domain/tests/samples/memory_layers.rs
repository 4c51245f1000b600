//! Samples of the records that use the feature `memory-layers`.

use std::sync::Arc;

use domain::{
    Checksums, Command, FileUse, LastCapture, Outcome, Problem, Proposal, Rejection, Safety,
    SnapshotFiles, State,
};

fn files() -> SnapshotFiles {
    let part = |file, bytes| FileUse { file, bytes };
    SnapshotFiles {
        memory: vec![part(0x51, 1 << 30), part(0x52, 48 << 20)],
        disk: vec![part(0x52, 1 << 16)],
        added_bytes: 49 << 20,
    }
}

fn checksums() -> Checksums {
    Checksums {
        base: 0,
        layers: vec![3],
        memory: vec![1, u32::MAX],
    }
}

/// The sample proposals that have fields of the feature, with values in these fields.
pub fn proposals() -> impl Iterator<Item = (String, Proposal)> {
    let all = super::proposals().into_iter();
    all.filter_map(|(name, mut proposal)| {
        match &mut proposal.command {
            Command::SnapshotReady(ready) => ready.content.files = files(),
            Command::SecureSnapshot(secure) => secure.checksums = checksums(),
            Command::SetQuota(set) => set.quota.snapshot_bytes = Some(100 << 30),
            _ => return None,
        }
        Some((format!("memory-layers-{name}"), proposal))
    })
}

/// The refusal of a capture by the quota for snapshot space.
pub fn outcome() -> (String, Outcome) {
    let rejection = Rejection::OverQuota {
        owner: "ann".into(),
        exceeded: vec![Problem::NoSnapshotSpace {
            used: 3 << 30,
            allowed: 2 << 30,
        }],
    };
    ("memory-layers-quota".to_owned(), Err(rejection))
}

/// Enables the feature in `state`, and gives each of its fields a value.
pub fn added_to(mut state: State) -> State {
    state.features.insert("memory-layers".to_owned());
    let captured = state.snapshots.values().find(|one| one.content.is_some());
    let snapshot = captured.unwrap().id;
    let changed = Arc::make_mut(state.snapshots.get_mut(&snapshot).unwrap());
    let content = changed.content.as_mut().unwrap();
    (content.files, content.safety) = (files(), Safety::Disk(checksums()));
    let vm = state.vms.values().next().unwrap().id;
    state.vms.change(&vm, |vm| {
        vm.last_capture = Some(Arc::new(LastCapture {
            boot: 2,
            snapshot,
            files: files(),
        }));
    });
    state.quotas.values_mut().next().unwrap().snapshot_bytes = Some(100 << 30);
    state
}
