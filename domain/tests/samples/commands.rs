//! Samples of all commands.

mod maps;
mod membership;
mod operations;
mod owners;
mod snapshots;
mod vms;

use domain::*;

use super::labels;

/// Returns a proposal for every command. Those that fork have a request id.
pub fn proposals() -> Vec<(String, Proposal)> {
    let propose = |(name, command): (&str, Command)| {
        let request = name.starts_with("fork").then(|| RequestKey {
            id: "r-1".into(),
            body: [5; 32],
        });
        (
            name.to_owned(),
            Proposal {
                request,
                by: match name.starts_with("create") {
                    true => Actor::user("ann"),
                    false => Actor::cluster(),
                },
                now: 1_700_000_000_000,
                command,
            },
        )
    };
    commands().into_iter().map(propose).collect()
}

/// Returns samples of every command in every variant, by name.
fn commands() -> Vec<(&'static str, Command)> {
    let operation = OperationId(7 * DERIVED_IDS);
    [
        membership::commands(),
        vms::commands(),
        snapshots::commands(operation),
        operations::commands(operation),
        owners::commands(),
        maps::commands(operation),
    ]
    .concat()
}

fn constraints() -> Constraints {
    Constraints {
        node_labels: labels(),
        apart_from: vec!["db".into(), "tier=db".into()],
    }
}

fn candidates() -> Vec<Candidate> {
    let candidate = |node, room| Candidate { node, room };
    let room = |memory_mib, disk_mib| {
        Some(Room {
            memory_mib,
            disk_mib,
        })
    };
    vec![
        candidate(1, None),
        candidate(3, room(22_000, 2_000_000)),
        candidate(300, room(0, u32::MAX)),
    ]
}
