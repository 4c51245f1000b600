//! A VM or a snapshot that a user has named, with its history.

use domain::{
    Actor, Millis, Rejection, RunningStep, Snapshot, SnapshotId, State, Vm, VmSpec,
    history::{self, Entry, Line, split_steps},
    names,
};
use proto::v1;

use crate::{calls::steps::CommandLines, convert, errors::ApiError};

/// Linux writes a dirty page back within this time. Until then, further writes through a mapping leave a file's times alone.
const WRITEBACK_TIME: Millis = 60_000;

pub struct Side<'a> {
    state: &'a State,
    by: &'a Actor,
    /// As the user has written it.
    text: String,
    /// As the source of a fork.
    pub source: String,
    pub vm: Option<&'a Vm>,
    pub spec: &'a VmSpec,
    pub line: Line<'a>,
}

/// Names a base that was chosen for the user, who may not be allowed to see it. `field` would name another one.
pub fn base_reference(
    state: &State,
    by: &Actor,
    field: &'static str,
    id: SnapshotId,
) -> Result<String, ApiError> {
    if state
        .snapshots
        .get(&id)
        .is_some_and(|base| base.ownership.is_seen_by(by))
    {
        return Ok(format!("@{id}"));
    }
    let problem = format!(
        "the base is snapshot {id}, which is not shared with you: ask its owner to share it, or name another base"
    );
    Err(crate::errors::invalid(field, &problem))
}

impl<'a> Side<'a> {
    pub fn find(state: &'a State, by: &'a Actor, text: &str) -> Result<Self, ApiError> {
        match (names::vm(state, by, text), names::snapshot(state, by, text)) {
            (Ok(vm), _) => Ok(Self {
                state,
                by,
                text: text.to_owned(),
                source: vm.id.to_string(),
                vm: Some(vm),
                spec: &vm.spec,
                line: Line::of_vm(state, by, vm),
            }),
            (Err(Rejection::NotFound { .. }), Ok(snapshot)) => Ok(Self {
                state,
                by,
                text: text.to_owned(),
                source: format!("@{}", snapshot.id),
                vm: None,
                spec: &snapshot.spec,
                line: Line::of_snapshot(state, by, snapshot.id),
            }),
            (_, Err(missing)) if text.contains(['@', '~']) => Err(missing.into()),
            (Err(missing), _) => Err(missing.into()),
        }
    }

    /// The snapshot that a VM comes from, or the one before a snapshot.
    pub fn origin(&self) -> Option<SnapshotId> {
        match self.vm {
            Some(vm) => history::origin(self.state, vm),
            None => self.line.snapshots().nth(1).map(|(_, earlier)| earlier.id),
        }
    }

    /// Names the steps without a checkpoint between a snapshot and the one before it.
    pub fn skipped_steps(&self, lines: &CommandLines) -> Vec<v1::Difference> {
        if self.vm.is_some() {
            return Vec::new();
        }
        let gaps = self
            .numbered_steps()
            .skip(1)
            .take_while(|step| step.snapshot.is_empty());
        gaps.map(|step| {
            let reason = format!("{} has no checkpoint: {}", step.reference, step.gap);
            step_note("included", lines.shown(&step.command), &reason)
        })
        .collect()
    }

    /// Names the steps that were running on one of two sides, so that a comparison has only a part of their changes.
    pub fn partial_steps(&self, other: &Self, lines: &CommandLines) -> Vec<v1::Difference> {
        let mut running = Vec::from_iter(self.overlapping().chain(other.overlapping()));
        running.sort_by_key(|step| (step.began_at, step.id));
        running.dedup_by_key(|step| step.id);
        let notes = running.iter().map(|step| {
            step_note(
                "partial",
                lines.shown(&step.command),
                "it overlapped with another step",
            )
        });
        notes.collect()
    }

    fn overlapping(&self) -> impl Iterator<Item = &'a RunningStep> {
        let own = self
            .line
            .snapshots()
            .next()
            .filter(|(_, own)| self.vm.is_none() && self.by.sees(&own.vm.owner));
        own.into_iter().flat_map(|(_, own)| own.overlapping())
    }

    /// True for a sandbox, and for a snapshot of one.
    pub fn is_sandbox(&self) -> bool {
        match (self.vm, self.line.snapshots().next()) {
            (Some(vm), _) => vm.serving.sandbox.is_some(),
            (None, own) => own.is_some_and(|(_, own)| own.was_sandbox == Some(true)),
        }
    }

    /// The time before which equal times of a file prove equal contents: that of the newest snapshot or image that both
    /// sides come from.
    pub fn parted(&self, other: &Self) -> Millis {
        let common = self.line.snapshots().find(|(_, ours)| {
            other
                .line
                .snapshots()
                .any(|(_, theirs)| theirs.id == ours.id)
        });
        let image = self
            .state
            .images
            .get(&self.spec.image)
            .filter(|image| image.id == other.spec.image);
        // A side that is the ancestor itself names the files that were mapped then. Otherwise nothing does.
        let is_side = |ancestor: &Snapshot| {
            [self, other]
                .iter()
                .any(|side| side.source == format!("@{}", ancestor.id))
        };
        let margin = |ancestor| if is_side(ancestor) { 0 } else { WRITEBACK_TIME };
        common
            .map(|(_, ancestor)| ancestor.created_at.saturating_sub(margin(ancestor)))
            .or(image.map(|image| image.created_at))
            .unwrap_or_default()
    }

    /// One step for each entry of the line.
    pub fn numbered_steps(&self) -> impl Iterator<Item = v1::HistoryStep> {
        let (name, skipped) = split_steps(&self.text).unwrap_or((&self.text, 0));
        self.line.entries.iter().map(move |&(back, entry)| {
            let back = back.saturating_add(skipped);
            v1::HistoryStep {
                back: Some(back),
                reference: format!("{name}~{back}"),
                ..convert::history::entry(self.state, self.by, entry)
            }
        })
    }

    /// The numbered steps, with imported ones, other running ones and the VM's bookmarks among them.
    pub fn all_steps(&self) -> Vec<v1::HistoryStep> {
        let Self { state, by, .. } = *self;
        let mut bookmarks = self
            .vm
            .map_or_else(Vec::new, |vm| self.line.bookmarks(state, by, vm.id));

        let own_vm = self.vm.filter(|vm| by.sees(&vm.ownership.owner));
        let running = own_vm.iter().flat_map(|vm| vm.running_steps()).rev();
        let mut steps: Vec<_> = running
            .filter(|step| step.is_overlapped)
            .map(|step| convert::history::entry(state, by, Entry::Running(step)))
            .collect();

        for (step, (_, entry)) in self.numbered_steps().zip(&self.line.entries) {
            let Entry::Snapshot(snapshot) = entry else {
                steps.push(step);
                continue;
            };

            while let Some(later) = bookmarks.pop_if(|one| one.created_at >= snapshot.created_at) {
                steps.push(convert::history::entry(state, by, Entry::Snapshot(later)));
            }
            steps.push(step);
            steps.extend(convert::history::imported(by, snapshot));
        }
        steps
    }

    /// The state before the oldest checkpoint, or else the oldest snapshot.
    pub fn start(&self) -> Option<SnapshotId> {
        let snapshots: Vec<_> = self.line.snapshots().map(|(_, one)| one).collect();
        let oldest = snapshots.iter().rposition(|one| one.checkpoint.is_some());
        let before = oldest.and_then(|oldest| snapshots.get(oldest + 1));
        before.or(snapshots.last()).map(|one| one.id)
    }
}

fn step_note(change: &str, command: String, detail: &str) -> v1::Difference {
    v1::Difference {
        kind: "step".to_owned(),
        change: change.to_owned(),
        name: command,
        detail: detail.to_owned(),
        patch: String::new(),
    }
}
