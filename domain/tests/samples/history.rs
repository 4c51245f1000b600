//! Samples of the records that use the feature `history`.

use std::sync::Arc;

use domain::*;

fn note() -> Note {
    Note {
        author: "ann".into(),
        message: "why".into(),
    }
}

fn steps() -> Vec<HistoryStep> {
    vec![HistoryStep {
        name: "warm".into(),
        note: note(),
        created_at: 1,
        added_bytes: 2,
        command: String::new(),
    }]
}

pub fn proposals() -> Vec<(String, Proposal)> {
    let capture = super::proposals()
        .into_iter()
        .find_map(|(_, mut proposal)| {
            let Command::CreateSnapshot(create) = &mut proposal.command else {
                return None;
            };
            create.note = note();
            Some(proposal)
        })
        .unwrap();
    let state = super::state();
    let snapshot = state
        .snapshots
        .values()
        .find(|one| one.content.is_some())
        .unwrap();
    let import = ImportSnapshot {
        operation: snapshot.operation,
        name: "warm".into(),
        spec: snapshot.spec.clone(),
        member: Some(1),
        content: snapshot.content.clone().unwrap(),
        images: Vec::new(),
        note: note(),
        history: steps(),
        node: 1,
    };
    let import = Proposal {
        command: import.into(),
        ..capture.clone()
    };
    vec![
        ("history-capture".to_owned(), capture),
        ("history-import".to_owned(), import),
    ]
}

/// Enables the feature in `state`, and gives each of its fields a value.
pub fn added_to(mut state: State) -> State {
    state.features.insert("history".to_owned());
    let id = state.snapshots.values().next().unwrap().id;
    let snapshot = Arc::make_mut(state.snapshots.get_mut(&id).unwrap());
    (snapshot.note, snapshot.boot, snapshot.imported) = (note(), Some(3), steps().into());
    state
}
