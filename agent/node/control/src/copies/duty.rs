//! Decides which of its images and snapshots a node must pass on to another one. Pure.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::collections::BTreeSet;

use domain::{Holding, Millis, NodeId, SecondCopies, State};

/// Why an object needs another copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    SecondCopy,
    /// This node is being drained, and no node that stays has the object.
    Evacuation,
}

/// All that the duties depend on, apart from the objects themselves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Situation {
    pub here: NodeId,
    scope: SecondCopies,
    /// The nodes whose copies count: neither lost nor leaving.
    reliable: BTreeSet<NodeId>,
    online: BTreeSet<NodeId>,
    /// The other nodes that are online and not drained.
    takers: BTreeSet<NodeId>,
    /// When this node's drain was requested. Set once its VMs have left, since they take files along, or at once
    /// if the drain has a deadline.
    pub evacuation: Option<Millis>,
}

impl Situation {
    pub fn of(
        state: &State,
        here: NodeId,
        online: BTreeSet<NodeId>,
        is_lost: impl Fn(NodeId) -> bool,
    ) -> Self {
        let reliable = state
            .nodes
            .values()
            .filter(|node| !node.is_leaving() && (online.contains(&node.id) || !is_lost(node.id)));
        let takers = state
            .nodes
            .values()
            .filter(|node| node.id != here && node.drain.is_none() && online.contains(&node.id));
        let drain = state
            .nodes
            .get(&here)
            .filter(|own| own.is_leaving())
            .and_then(|own| own.drain.as_ref());

        Self {
            here,
            scope: state.second_copies,
            reliable: reliable.map(|node| node.id).collect(),
            takers: takers.map(|node| node.id).collect(),
            evacuation: drain
                .filter(|drain| {
                    drain.deadline.is_some() || state.vms.count_of(here) <= drain.stays.len()
                })
                .map(|drain| drain.since),
            online,
        }
    }

    pub fn duty(&self, state: &State, object: Holding) -> Option<Duty> {
        let snapshot = match object {
            Holding::Image(_) => None,
            Holding::Snapshot(id) => Some(
                state
                    .snapshots
                    .get(&id)
                    .filter(|found| found.content.is_some())?,
            ),
        };
        let stays = |node| self.reliable.contains(&node) && self.online.contains(&node);
        if self.evacuation.is_some() {
            let is_last = state.is_held_by(object, self.here) && state.is_stranded(object, stays);
            return is_last.then_some(Duty::Evacuation);
        }

        // Only one holder acts, and only once there are checksums for verifying the copy.
        let is_first =
            state.holders_of(object)?.iter().find(|node| stays(**node)) == Some(&self.here);
        let is_due = is_first
            && snapshot.is_none_or(|snapshot| snapshot.copies_on_disk() > 0)
            && !self.takers.is_empty()
            && state.lacks_second_copy(object, |node| self.reliable.contains(&node));
        is_due.then_some(Duty::SecondCopy)
    }
}
