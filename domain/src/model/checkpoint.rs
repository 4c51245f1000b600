//! Checkpoints: the snapshots that a VM gets after each step, and the links that put them in order.

use super::values::Millis;
use crate::{ids::SnapshotId, layout::layouts};

/// Number of characters that are stored of a command, or of the reason for a gap.
const MAX_TEXT: usize = 200;
/// Number of steps between two snapshots that keep their description.
const MAX_GAPS: usize = 8;

/// Bounds a VM's checkpoints. The default turns them off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointLimits {
    pub count: u32,
    /// Disk space beyond what the VM's origin and its newest checkpoint need.
    pub bytes: u64,
}

impl CheckpointLimits {
    /// The limits of a user who has chosen none.
    pub const STANDARD: Self = Self {
        count: 256,
        bytes: 4 << 30,
    };

    pub fn is_on(self) -> bool {
        self.count > 0
    }
}

/// A command, an upload or a batch of input that a VM has carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// One line for people. It can contain secrets.
    pub command: String,
    pub exit_code: Option<i32>,
    pub ended_at: Millis,
}

impl Step {
    pub fn new(command: &str, exit_code: Option<i32>, ended_at: Millis) -> Self {
        Self {
            command: short_line(command),
            exit_code,
            ended_at,
        }
    }
}

fn short_line(text: &str) -> String {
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
        self.gaps.truncate(MAX_GAPS);
        self.unlisted = steps - self.gaps.len() as u32;
    }
}

layouts! {
    struct CheckpointLimits { count, bytes }
    struct Step { command, exit_code, ended_at }
    struct Checkpoint { step, is_kept; 1: undo_target in "yielding-checkpoints" }
    struct Gap { step, reason }
    struct Trail { previous, gaps, unlisted, undone }
}
