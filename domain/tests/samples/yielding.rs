//! Samples of the records that use the feature `yielding-checkpoints`.

use std::sync::Arc;

use domain::*;

pub fn proposals() -> [(String, Proposal); 2] {
    let save = SaveBeforeUndo {
        operation: OperationId(0x400),
        vm: "work".to_owned(),
        expires_at: 9,
        target: Some(SnapshotId(0x51)),
    };
    let thin = ThinCheckpoints {
        node: 2,
        bytes: 1 << 30,
    };

    [("save", save.into()), ("thin", thin.into())].map(|(name, command)| {
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: 1,
            command,
        };
        (format!("yielding-checkpoints-{name}"), proposal)
    })
}

pub fn added_to(mut state: State) -> State {
    state.features.insert("yielding-checkpoints".to_owned());
    let id = *state.snapshots.keys().next().unwrap();
    let snapshot = Arc::make_mut(state.snapshots.get_mut(&id).unwrap());
    snapshot.checkpoint = Some(Checkpoint {
        step: None,
        is_kept: false,
        undo_target: Some(SnapshotId(0x51)),
    });
    snapshot.imported = Arc::new(vec![HistoryStep {
        name: String::new(),
        note: Note::default(),
        created_at: 1,
        added_bytes: 2,
        command: "make test".to_owned(),
    }]);
    state
}
