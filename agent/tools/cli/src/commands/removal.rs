//! Deletes several VMs or volumes at once, and prints the outcome for each.

use client::{failure::Failure, progress::Progress};
use futures::{StreamExt as _, stream};
use serde::Serialize;

use crate::{
    args::Change,
    context::Context,
    output::{Column, Row, column},
};

/// Number of objects that are deleted in parallel. Each deletion waits until the object's host has removed its files.
const REMOVED_AT_ONCE: usize = 256;

/// Deletes all objects. Continues after a failure, and returns the first one at the end.
///
/// `delete` takes a name and a request id. It returns true if the object's files are gone too.
pub(super) async fn remove_all(
    context: &Context,
    names: Vec<String>,
    change: &Change,
    delete: impl AsyncFn(String, String) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let count = names.len();
    let progress = Progress::things("deleting", count as u64);
    let removals = names.into_iter().enumerate().map(async |(index, name)| {
        let answer = delete(name.clone(), change.id_of(index, count)).await;
        progress.another();
        (name, answer)
    });
    let answers: Vec<_> = stream::iter(removals)
        .buffered(REMOVED_AT_ONCE)
        .collect()
        .await;
    drop(progress);

    let removed: Vec<_> = answers
        .iter()
        .map(|(name, answer)| RemovedView::new(name, answer))
        .collect();
    let first_failure = answers.into_iter().find_map(|(_, answer)| answer.err());

    // If the only object was not deleted, the error line is enough.
    let is_redundant = context.for_people() && first_failure.is_some() && count == 1;
    if !is_redundant {
        context.list(&removed)?;
    }
    first_failure.map_or(Ok(()), Err)
}

/// The outcome for one object.
#[derive(Serialize)]
struct RemovedView {
    name: String,
    deleted: bool,
    completed: bool,
    error: String,
}

impl RemovedView {
    fn new(name: &str, answer: &Result<bool, Failure>) -> Self {
        Self {
            name: name.to_owned(),
            deleted: answer.is_ok(),
            completed: matches!(answer, Ok(true)),
            error: match answer {
                Ok(_) => String::new(),
                Err(failure) => failure.line().trim_start_matches("fpagent: ").to_owned(),
            },
        }
    }
}

impl Row for RemovedView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |removed| removed.name.clone()),
        column("OUTCOME", outcome_text),
    ];
}

fn outcome_text(removed: &RemovedView) -> String {
    match (removed.deleted, removed.completed) {
        (true, true) => "deleted".to_owned(),
        (true, false) => "deleted; its node removes the rest when it is back".to_owned(),
        (false, _) => removed.error.clone(),
    }
}
