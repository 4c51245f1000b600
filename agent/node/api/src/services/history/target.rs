//! Chooses the snapshot that an undo returns to. Refuses one that would take back more or less than was asked for.

use domain::{
    Actor, ObjectKind, Problem, Rejection, RunningStep, Snapshot, SnapshotId, State, Vm,
    history::{Entry, Line},
    names,
};
use proto::v1::{UndoRequest, undo_request::Target};

use crate::{
    calls::steps::CommandLines,
    errors::{ApiError, invalid},
};

/// Number of commands that a refusal names.
const MAX_NAMED: usize = 5;

/// The undo of one VM.
pub struct TargetSearch<'a> {
    pub state: &'a State,
    pub by: &'a Actor,
    pub vm: &'a Vm,
    pub request: &'a UndoRequest,
    pub lines: &'a CommandLines,
}

impl<'a> TargetSearch<'a> {
    pub fn find(&self) -> Result<&'a Snapshot, ApiError> {
        let Self {
            state,
            by,
            vm,
            request,
            ..
        } = *self;
        let line = Line::of_vm(state, by, vm);
        let back = match &request.target {
            Some(Target::Redo(true)) => {
                let undone = vm
                    .trail
                    .as_ref()
                    .and_then(|trail| state.snapshots.get(&trail.undone?));
                return Ok(undone
                    .ok_or_else(|| invalid("redo", "no state is left from an undo of this VM"))?);
            }
            Some(Target::Snapshot(name)) => {
                return self.unless_overlapped(&line, names::snapshot(state, by, name)?);
            }
            Some(Target::Steps(back)) => *back,
            Some(Target::Redo(false)) | None if vm.has_unlisted_changes() => 0,
            Some(Target::Redo(false)) | None if vm.spec.checkpoints.is_on() => last_step(&line) + 1,
            Some(Target::Redo(false)) | None => 0,
        };

        let target = match names::snapshot(state, by, &format!("{}~{back}", request.vm)) {
            Err(Rejection::WrongState {
                problem: Problem::StepWithoutCheckpoint { reason, .. },
                ..
            }) => {
                let cause = format!("{}~{back} has no checkpoint: {reason}", request.vm);
                return Err(self.refusal(&line, |number, _| number > back, &cause, ""));
            }
            found => self.unless_overlapped(&line, found?)?,
        };

        // Without a number, the user expects one step to go. Steps that have overlapped with it would go, too.
        let is_one_step =
            !matches!(request.target, Some(Target::Steps(_))) && vm.spec.checkpoints.is_on();
        if is_one_step
            && self
                .ended_by(target)
                .any(|step| step.is_overlapped && !step.has_marked)
        {
            return Err(self.refusal(
                &line,
                |number, _| number >= back,
                "they ran at the same time",
                "",
            ));
        }
        Ok(target)
    }

    /// Says where an undo takes back more or less than the steps that the user has counted.
    pub fn surprise(&self) -> Option<String> {
        let name = &self.request.vm;
        match self.request.target {
            Some(Target::Redo(true)) => None,
            _ if self.vm.has_unlisted_changes() => Some(format!(
                "the VM had changed since {name}~0, by a boot or while checkpoints were off, and that is undone"
            )),
            Some(Target::Steps(back @ 1..)) => {
                let last = last_step(&Line::of_vm(self.state, self.by, self.vm));
                (back <= last).then(|| {
                    format!("no step is undone, because the newest one is {name}~{last}: run `fpagent undo {name}`")
                })
            }
            _ => None,
        }
    }

    /// The running steps that an undo to `target` takes back.
    pub fn ended_by(&self, target: &'a Snapshot) -> impl Iterator<Item = &'a RunningStep> {
        let running = self.vm.running_steps().iter();
        let then = target
            .trail
            .as_ref()
            .map_or(&[][..], |trail| &trail.running);
        running.filter(|step| then.iter().all(|other| other.id != step.id))
    }

    /// True if a step would continue in the snapshot. Those of another VM are not this one's to undo, and the state that an
    /// undo has left is restored as it was.
    fn is_overlapped(&self, snapshot: &Snapshot) -> bool {
        let is_saved_state = snapshot.checkpoint.is_some() && snapshot.step().is_none();
        !self.request.keep_running
            && !is_saved_state
            && snapshot.vm.vm == self.vm.id
            && snapshot.overlapping().next().is_some()
    }

    fn unless_overlapped(
        &self,
        line: &Line<'_>,
        target: &'a Snapshot,
    ) -> Result<&'a Snapshot, ApiError> {
        let Some(step) = target
            .overlapping()
            .next()
            .filter(|_| self.is_overlapped(target))
        else {
            return Ok(target);
        };

        let command = self.lines.shown(&step.command);
        let cause = format!("`{command}` was running at the target");
        let alternative = ", or pass --keep-running to let it continue from there";
        Err(self.refusal(
            line,
            |_, one| one.created_at < target.created_at,
            &cause,
            alternative,
        ))
    }

    /// Names the newest exact target for which `is_early_enough` is true, and the steps since then.
    fn refusal(
        &self,
        line: &Line<'_>,
        is_early_enough: impl Fn(u32, &Snapshot) -> bool,
        cause: &str,
        alternative: &str,
    ) -> ApiError {
        let name = &self.request.vm;
        let is_usable =
            |one: &Snapshot| one.content.is_some() && !one.is_lost() && !self.is_overlapped(one);
        let exact = line
            .snapshots()
            .find(|(back, one)| is_early_enough(*back, one) && is_usable(one));

        let advice = match exact {
            Some((back, _)) => {
                format!("take back all of them with `fpagent undo {name} {back}`{alternative}")
            }
            None => format!("no earlier checkpoint is left: choose a snapshot{alternative}"),
        };
        let steps = format!(
            "{} ({cause})",
            self.steps_since(line, exact.map(|(_, one)| one.id))
        );
        ApiError::from(Rejection::WrongState {
            kind: ObjectKind::Vm,
            name: self.vm.name.clone(),
            problem: Problem::Inseparable { steps, advice },
        })
    }

    fn steps_since(&self, line: &Line<'_>, snapshot: Option<SnapshotId>) -> String {
        let unnumbered = self
            .vm
            .running_steps()
            .iter()
            .rev()
            .filter(|step| step.is_overlapped);
        let mut commands = Vec::from_iter(unnumbered.map(|step| &step.command));
        let mut unnamed = 0;
        for (_, entry) in &line.entries {
            match entry {
                Entry::Snapshot(one) if Some(one.id) == snapshot => break,
                Entry::Snapshot(one) if !self.by.sees(&one.vm.owner) => {}
                Entry::Snapshot(one) => commands.extend(one.step().map(|step| &step.command)),
                Entry::Gap(gap) => commands.push(&gap.step.command),
                Entry::Running(step) => commands.push(&step.command),
                Entry::Unlisted(count) => unnamed += *count as usize,
                Entry::Hidden => unnamed += 1,
            }
        }

        unnamed += commands.len().saturating_sub(MAX_NAMED);
        let mut parts = Vec::from_iter(
            commands
                .iter()
                .take(MAX_NAMED)
                .map(|command| format!("`{}`", self.lines.shown(command))),
        );
        parts.extend((unnamed > 0).then(|| format!("{unnamed} more")));
        parts.join(", ")
    }
}

/// The number of the newest step. Before it, the line may have the snapshots from which the VM was forked or restored. If
/// these were taken between steps, they have the state after that step, and are no steps themselves.
fn last_step(line: &Line<'_>) -> u32 {
    let is_between_steps = |one: &Snapshot| {
        let follows_step = one.trail.as_ref().is_some_and(|trail| {
            !trail.lacks_start && trail.running.iter().all(|step| step.is_overlapped)
        });
        one.step().is_none() && one.spec.checkpoints.is_on() && follows_step
    };
    let mut entries = line.entries.iter();
    let step =
        entries.find(|(_, entry)| !matches!(entry, Entry::Snapshot(one) if is_between_steps(one)));
    step.map_or(0, |(back, _)| *back)
}
