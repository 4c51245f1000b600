//! Records the nodes that must hold copies of snapshots: when copies are requested, and when the leader finds that a
//! node is lost. [`crate::copies`] chooses them. The chosen nodes fetch the files. Copies on other nodes are kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{fields::invalid, preconditions::wrong_snapshot_state};
use crate::{
    command::{Candidate, ReplicateSnapshot, Room},
    copies::{Copied, pick, pick_despite_cordons, rooms},
    ids::{NodeId, SnapshotId},
    model::{SecondCopies, State},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

pub(super) fn replicate(state: &mut State, by: &Actor, command: &ReplicateSnapshot) -> Outcome {
    let ReplicateSnapshot {
        snapshot,
        vm,
        replicas,
        candidates,
        is_everywhere,
    } = command;
    let found = Arc::clone(names::snapshot_of(state, by, snapshot, vm.as_deref())?);
    found.check_ruled_by(by)?;

    let content = found.content.as_ref();
    let content = content.ok_or_else(|| wrong_snapshot_state(&found, Problem::SnapshotNotReady))?;
    let rooms = rooms(candidates);
    let online: BTreeSet<NodeId> = found
        .nodes
        .iter()
        .filter(|node| rooms.contains_key(node))
        .copied()
        .collect();
    if online.is_empty() && !found.is_in_bucket {
        let problem = if found.nodes.is_empty() {
            let reason = found.lost.clone();
            Problem::SnapshotLost { reason }
        } else {
            Problem::HoldersOffline
        };
        return Err(wrong_snapshot_state(&found, problem));
    }

    // Keep earlier choices that are online and hold the snapshot.
    let first = found.copies.intersection(&online).copied().collect();
    let copied = Copied {
        first: &first,
        holders: &online,
        content: Some(content),
        affinity: None,
    };
    let copies = if *is_everywhere {
        pick(state, &copied, state.nodes.len() as u32, &rooms).chosen
    } else {
        chosen(state, &copied, *replicas, &rooms)?
    };

    if let Some(snapshot) = state.snapshots.get_mut(&found.id) {
        let snapshot = Arc::make_mut(snapshot);
        snapshot.replicas = copies.len() as u32;
        snapshot.copies = copies;
        snapshot.template.is_everywhere = *is_everywhere;
        snapshot.template.max_copies = 0;
    }
    Ok(Response::Snapshot(found.id))
}

pub(super) fn set_second_copies(state: &mut State, scope: SecondCopies) -> Outcome {
    state.second_copies = scope;
    Ok(Response::Done)
}

/// Replaces the former default. The state does not say whether somebody has chosen that value.
pub(super) fn widen_second_copies(state: &mut State) {
    if state.second_copies == SecondCopies::Sandboxes {
        state.second_copies = SecondCopies::All;
    }
}

/// Chooses the nodes for copies of a snapshot that `node` will capture.
pub(super) fn of_capture(
    state: &State,
    node: NodeId,
    replicas: u32,
    candidates: &[Candidate],
) -> Result<BTreeSet<NodeId>, Rejection> {
    let here = BTreeSet::from([node]);
    let copied = Copied {
        first: &here,
        holders: &here,
        content: None,
        affinity: None,
    };
    chosen(state, &copied, replicas, &rooms(candidates))
}

/// Like [`of_capture`], but accepts fewer nodes than requested.
pub(super) fn as_many_as_there_are(
    state: &State,
    node: NodeId,
    replicas: u32,
    candidates: &[Candidate],
) -> BTreeSet<NodeId> {
    let here = BTreeSet::from([node]);
    let copied = Copied {
        first: &here,
        holders: &here,
        content: None,
        affinity: None,
    };
    pick_despite_cordons(state, &copied, replicas, &rooms(candidates))
}

/// Never refused: the lost nodes may have returned, and the snapshots may be gone.
pub(super) fn place(state: &mut State, candidates: &[Candidate], lost: &[NodeId]) -> Outcome {
    for (id, copies) in state.copies_to_replace(candidates, lost) {
        if let Some(snapshot) = state.snapshots.get_mut(&id) {
            let snapshot = Arc::make_mut(snapshot);
            if snapshot.template.is_everywhere {
                snapshot.replicas = copies.len() as u32;
            } else {
                // A template gets more copies when the cluster has grown.
                snapshot.replicas = snapshot.replicas.max(copies.len() as u32);
            }
            snapshot.copies = copies;
        }
    }
    Ok(Response::Done)
}

/// Removes a node that left the cluster from all chosen copies.
pub(super) fn forget_node(state: &mut State, node: NodeId) {
    let remaining = state.nodes.keys().filter(|other| **other != node).count() as u32;
    let theirs = state.snapshots.values();
    let theirs: Vec<SnapshotId> = theirs
        .filter(|snapshot| {
            snapshot.copies.contains(&node) || snapshot.template.max_copies > remaining
        })
        .map(|snapshot| snapshot.id)
        .collect();
    for id in theirs {
        if let Some(snapshot) = state.snapshots.get_mut(&id) {
            let snapshot = Arc::make_mut(snapshot);
            snapshot.copies.remove(&node);
            if snapshot.template.is_everywhere {
                snapshot.replicas = snapshot.copies.len() as u32;
            } else if snapshot.template.max_copies > 0 {
                snapshot.replicas = snapshot.replicas.min(remaining);
            }
        }
    }
}

/// Chooses `count` nodes, or explains why there are too few.
fn chosen(
    state: &State,
    copied: &Copied<'_>,
    count: u32,
    rooms: &BTreeMap<NodeId, Option<Room>>,
) -> Result<BTreeSet<NodeId>, Rejection> {
    if count == 0 {
        return Err(invalid("replicas", Problem::LessThanOne));
    }
    let picked = pick(state, copied, count, rooms);
    if picked.chosen.len() as u64 >= u64::from(count) {
        return Ok(picked.chosen);
    }
    let possible = picked.chosen.len();
    let nodes = state.nodes.len();
    let mut reasons = vec![Problem::FewHolders { possible, nodes }];
    reasons.extend(picked.incompatible);
    Err(Rejection::TooFewNodes {
        wanted: count,
        reasons,
    })
}
