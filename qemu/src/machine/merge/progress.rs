//! The state of a merge.

use std::collections::BTreeSet;

use tokio::sync::OwnedSemaphorePermit;

use crate::{
    names::{LayerName, StreamName},
    qmp::{Event, JobStatus},
    record::Merge,
};

/// State of a machine's merges.
#[derive(Debug, Default)]
pub(crate) struct Merging {
    pub(super) phase: Phase,
    /// Held while a job runs, because only one machine of a node merges at a time.
    pub(super) turn: Option<OwnedSemaphorePermit>,
    /// Whether a capture has added a layer to the chain, so that this machine itself makes the chain longer.
    pub(super) captured: bool,
    /// The chain whose merge failed. The next attempt waits until the chain has changed.
    pub(super) failed: Vec<LayerName>,
    /// Captures whose snapshots are not in the replicated state yet.
    pub(super) pinned: BTreeSet<StreamName>,
    /// Layers that were merged but may belong to such snapshots.
    pub(super) replaced: Vec<(BTreeSet<StreamName>, Vec<LayerName>)>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Idle,
    /// Waits for its turn.
    Waiting,
    /// The job is running.
    Running,
    /// The job has copied all data, or has failed.
    Copied,
}

impl Merging {
    /// Processes a QMP event. `merge` is the current merge.
    pub(crate) fn note(&mut self, event: &Event, merge: Option<&Merge>) {
        if let (Event::JobStatusChange { id, status }, Some(merge)) = (event, merge)
            && *status != JobStatus::Other
            && *id == job_id(&merge.into)
        {
            self.phase = Phase::Copied;
        }
    }

    /// Returns whether a merge waits for its turn.
    pub(crate) fn is_waiting(&self) -> bool {
        self.phase == Phase::Waiting
    }

    /// Returns whether a job has finished copying, so that the chain can be changed.
    pub(crate) fn is_copied(&self) -> bool {
        self.phase == Phase::Copied
    }

    /// Lets the waiting merge begin with the next call of [`Machine::continue_merge`].
    pub(crate) fn take_turn(&mut self, turn: Option<OwnedSemaphorePermit>) {
        self.turn = turn;
    }

    /// Records a finished capture. `layer_moved` says whether it added a layer to the chain.
    pub(crate) fn captured(&mut self, stream: &StreamName, layer_moved: bool) {
        self.captured |= layer_moved;
        self.pinned.insert(stream.clone());
    }
}

/// Returns all layers that were merged but may belong to snapshots that are not in the replicated state yet.
pub(super) fn replaced(all: &[(BTreeSet<StreamName>, Vec<LayerName>)]) -> Vec<LayerName> {
    all.iter().flat_map(|(_, layers)| layers).cloned().collect()
}

/// Returns the id of the job that creates a layer.
pub(super) fn job_id(into: &LayerName) -> String {
    format!("merge-{into}")
}
