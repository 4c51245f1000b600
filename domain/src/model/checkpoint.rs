//! Checkpoints: the snapshots that a VM gets after each step, and the links that put them in order.

use super::values::Millis;
use crate::{
    ids::{NodeId, SnapshotId, StepId},
    layout::layouts,
};

/// Number of characters that are stored of a command, or of the reason for a gap.
const MAX_TEXT: usize = 200;
/// Number of steps between two snapshots that keep their description.
const MAX_GAPS: usize = 8;
/// Number of running steps that a VM may have. A guest takes fewer calls at once.
pub const MAX_RUNNING_STEPS: usize = 4096;
/// A snapshot has the whole commands of this many running steps, and at most [`SHORT_TEXT`] characters of the others.
const MAX_CAPTURED_STEPS: usize = 8;
const SHORT_TEXT: usize = 20;
/// Begins a command that an agent has shortened and encrypted. No part of such a line can be read without the rest.
pub const ENCRYPTED_LINE: &str = "encrypted:";
/// No encrypted line is longer: 4 bytes for each character, a nonce and a tag, in base64.
const MAX_ENCRYPTED_BYTES: usize = 1200;

/// Bounds a VM's checkpoints. The default turns them off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointLimits {
    pub count: u32,
    /// Disk space beyond what the VM's origin and its newest checkpoint need.
    pub bytes: u64,
    /// Checkpoints are turned off. The limits still apply to existing ones, and when they are turned on again.
    pub is_off: bool,
}

impl CheckpointLimits {
    /// The limits of a user who has chosen none.
    pub const STANDARD: Self = Self {
        count: 256,
        bytes: 4 << 30,
        is_off: false,
    };

    pub fn is_on(self) -> bool {
        self.count > 0 && !self.is_off
    }

    /// The limits that apply, whether or not checkpoints are on.
    pub fn or_standard(self) -> Self {
        Self {
            is_off: false,
            ..if self.count > 0 { self } else { Self::STANDARD }
        }
    }
}

/// A command, an upload or a batch of input that a VM has carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// One line for people. It can contain secrets, so agents [encrypt](ENCRYPTED_LINE) it.
    pub command: String,
    pub exit_code: Option<i32>,
    pub ended_at: Millis,
}

impl Step {
    pub fn new(command: &str, exit_code: Option<i32>, ended_at: Millis) -> Self {
        Self {
            command: stored_line(command),
            exit_code,
            ended_at,
        }
    }
}

/// A step that has begun, and whose end is not recorded yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningStep {
    pub id: StepId,
    /// See [`Step::command`].
    pub command: String,
    pub began_at: Millis,
    /// The node whose call has begun the step.
    pub node: NodeId,
    /// True once a checkpoint or a gap was recorded during the step.
    pub is_overlapped: bool,
    /// True if the newest line is a mark of the step's own program. A mark divides its step, and does not overlap with it.
    pub has_marked: bool,
}

impl RunningStep {
    pub fn new(id: StepId, command: &str, began_at: Millis, node: NodeId) -> Self {
        Self {
            id,
            command: stored_line(command),
            began_at,
            node,
            is_overlapped: false,
            has_marked: false,
        }
    }
}

/// What makes a reset an undo.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Undo {
    /// The state that the VM leaves. `None` if the user discards it.
    pub saved: Option<SnapshotId>,
    pub is_redo: bool,
    /// [`Trail::steps_begun`] when the target was chosen. The undo must not take back a later step unnoticed.
    pub steps_begun: u64,
}

fn stored_line(command: &str) -> String {
    if command.starts_with(ENCRYPTED_LINE) && command.len() <= MAX_ENCRYPTED_BYTES {
        return command.to_owned();
    }
    short_line(command)
}

/// The beginning of a text, as one line.
pub fn short_line(text: &str) -> String {
    let mut characters = text
        .trim()
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c });
    let mut line: String = characters.by_ref().take(MAX_TEXT).collect();
    line.extend(characters.next().map(|_| '…'));
    line
}

/// What makes a snapshot a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// `None` for the state that an undo has left.
    pub step: Option<Step>,
    /// True while the VM keeps the checkpoint. Afterwards only a name, a lifetime or a dependent does.
    pub is_kept: bool,
    /// The target of the undo that has saved this state.
    pub undo_target: Option<SnapshotId>,
}

/// A step without a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    pub step: Step,
    pub reason: String,
}

/// Leads from a VM or a snapshot to the snapshot before it. Unlike [`crate::Snapshot::parent`], it keeps nothing alive:
/// a deleted checkpoint becomes a gap in the trails that led to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trail {
    pub previous: Option<SnapshotId>,
    /// The steps since `previous`, newest first.
    pub gaps: Vec<Gap>,
    /// The number of further steps between `gaps` and `previous`.
    pub unlisted: u32,
    /// The state that the latest undo has left. It may have been deleted.
    pub undone: Option<SnapshotId>,
    /// Oldest first. In a snapshot's trail, these are the steps of which it has a part.
    pub running: Vec<RunningStep>,
    /// The number of steps that have ever been in `running`.
    pub steps_begun: u64,
    /// True if the VM has changed since its last line without a step. The next step then needs a checkpoint before it, and
    /// an undo takes back only that change.
    pub lacks_start: bool,
}

impl Trail {
    pub fn to(previous: Option<SnapshotId>) -> Self {
        Self {
            previous,
            ..Self::default()
        }
    }

    /// The number of steps since `previous`.
    pub fn steps(&self) -> u32 {
        self.unlisted.saturating_add(self.gaps.len() as u32)
    }

    /// Makes the running steps small enough for the trail of a snapshot.
    pub(crate) fn shorten_running(&mut self) {
        for step in self.running.iter_mut().skip(MAX_CAPTURED_STEPS) {
            if step.command.starts_with(ENCRYPTED_LINE) {
                "…".clone_into(&mut step.command);
            } else if let Some((end, _)) = step.command.char_indices().nth(SHORT_TEXT) {
                step.command.replace_range(end.., "…");
            }
        }
    }

    pub(crate) fn add_gap(&mut self, step: Step, reason: &str) {
        let reason = short_line(reason);
        self.gaps.insert(0, Gap { step, reason });
        self.shorten(self.steps());
    }

    /// Continues this trail with `older`, in place of the snapshot between them.
    pub(crate) fn join(&mut self, older: &Self) {
        let steps = self.steps().saturating_add(older.steps());
        self.previous = older.previous;
        self.gaps.extend_from_slice(&older.gaps);
        self.shorten(steps);
    }

    fn shorten(&mut self, steps: u32) {
        debug_assert!(
            steps as usize >= self.gaps.len(),
            "each gap counts as a step"
        );
        self.gaps.truncate(MAX_GAPS);
        self.unlisted = steps - self.gaps.len() as u32;
    }
}

layouts! {
    struct CheckpointLimits { count, bytes; 1: is_off in "release-0.8" }
    struct Step { command, exit_code, ended_at }
    struct Checkpoint { step, is_kept; 1: undo_target in "yielding-checkpoints" }
    struct Gap { step, reason }
    struct Trail {
        previous, gaps, unlisted, undone;
        1: running in "running-steps", 2: steps_begun in "running-steps", 3: lacks_start in "running-steps",
    }
    struct RunningStep { id, command, began_at, node, is_overlapped, has_marked }
    struct Undo { saved, is_redo, steps_begun }
}
