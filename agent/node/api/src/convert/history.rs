//! Settings for checkpoints, and the steps of a history.

use std::num::NonZero;

use common::cluster::clock::timestamp;
use domain::{
    Actor, CheckpointLimits, HistoryStep, Snapshot, State, Step,
    history::{Entry, HIDDEN, RUNNING, THINNED},
};
use proto::v1;

/// Returns the `current` limits after a request's change. What the request leaves out keeps its value.
pub fn limits(policy: v1::CheckpointPolicy, current: CheckpointLimits) -> CheckpointLimits {
    if !policy.enabled {
        return CheckpointLimits::default();
    }

    let current = current.or_standard();
    CheckpointLimits {
        count: NonZero::new(policy.keep).map_or(current.count, NonZero::get),
        bytes: NonZero::new(policy.max_bytes).map_or(current.bytes, NonZero::get),
        is_off: false,
    }
}

pub fn policy(limits: CheckpointLimits) -> Option<v1::CheckpointPolicy> {
    limits.is_on().then_some(v1::CheckpointPolicy {
        enabled: true,
        keep: limits.count,
        max_bytes: limits.bytes,
    })
}

/// Converts an entry of a line that was made for `by`.
pub fn entry(state: &State, by: &Actor, entry: Entry<'_>) -> v1::HistoryStep {
    match entry {
        Entry::Snapshot(found) => snapshot(state, by, found),
        Entry::Gap(gap) => {
            let message = v1::HistoryStep {
                gap: gap.reason.clone(),
                ..Default::default()
            };
            with_command(message, &gap.step)
        }
        Entry::Running(step) => v1::HistoryStep {
            command: step.command.clone(),
            created_at: Some(timestamp(step.began_at)),
            gap: RUNNING.to_owned(),
            ..Default::default()
        },
        Entry::Hidden => v1::HistoryStep {
            gap: HIDDEN.to_owned(),
            ..Default::default()
        },
        Entry::Unlisted(count) => v1::HistoryStep {
            gap: format!("{count} more, failed or {THINNED}"),
            ..Default::default()
        },
    }
}

fn snapshot(state: &State, by: &Actor, snapshot: &Snapshot) -> v1::HistoryStep {
    let mut message = step(HistoryStep::of(snapshot));
    message.snapshot = snapshot.id.to_string();
    if snapshot.imported.is_empty() && snapshot.vm.is_seen_by(state, by) {
        message.vm.clone_from(&snapshot.vm.name);
    }

    if snapshot.content.is_none() {
        message.gap = "it is being captured".to_owned();
    } else if snapshot.is_lost() {
        message.gap = format!("lost: {}", snapshot.lost);
    }

    if !by.sees(&snapshot.vm.owner) {
        return message;
    }
    message.overlapping = snapshot
        .overlapping()
        .map(|step| step.command.clone())
        .collect();
    match snapshot.step() {
        Some(step) => with_command(message, step),
        None => message,
    }
}

fn with_command(message: v1::HistoryStep, step: &Step) -> v1::HistoryStep {
    v1::HistoryStep {
        command: step.command.clone(),
        exit_code: step.exit_code,
        created_at: Some(timestamp(step.ended_at)),
        ..message
    }
}

/// The history that an imported snapshot claims. Only its owner gets the commands.
pub fn imported(by: &Actor, snapshot: &Snapshot) -> impl Iterator<Item = v1::HistoryStep> {
    snapshot.imported.iter().map(|claimed| {
        let mut message = step(claimed.clone());
        if by.sees(&snapshot.vm.owner) {
            message.command.clone_from(&claimed.command);
        }
        message
    })
}

fn step(step: HistoryStep) -> v1::HistoryStep {
    v1::HistoryStep {
        name: step.name,
        author: step.note.author,
        message: step.note.message,
        created_at: Some(timestamp(step.created_at)),
        added_bytes: step.added_bytes,
        ..Default::default()
    }
}
