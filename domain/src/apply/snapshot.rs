//! Changes of existing snapshots: name, number of forks kept ready, copies and safety.

use std::sync::Arc;

use super::{capture::check_name, fields::invalid, rescue, schedule, suspensions};
use crate::{
    MAX_CHILDREN,
    features::DURABLE_COPIES,
    ids::{NodeId, SnapshotId},
    kind::ObjectKind,
    model::{Checksums, Content, Millis, Safety, State},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

pub(super) fn tag(state: &mut State, by: &Actor, snapshot: &str, name: &str) -> Outcome {
    let found = names::snapshot(state, by, snapshot)?;
    found.check_ruled_by(by)?;
    let id = found.id;
    check_name(state, name, &found.ownership.owner, Some(id))?;
    rescue::check_keeping(state, found)?;
    if let Some(snapshot) = state.snapshots.get_mut(&id) {
        let snapshot = Arc::make_mut(snapshot);
        snapshot.name = Some(name.to_owned());
        snapshot.release_from_vm();
    }
    Ok(Response::Snapshot(id))
}

pub(super) fn warm(
    state: &mut State,
    by: &Actor,
    snapshot: &str,
    vm: Option<&str>,
    count: u32,
) -> Outcome {
    let found = names::snapshot_of(state, by, snapshot, vm)?;
    found.check_ruled_by(by)?;
    if count > MAX_CHILDREN {
        return Err(invalid(
            "count",
            Problem::OutOfRange {
                min: 0,
                max: MAX_CHILDREN,
            },
        ));
    }
    if found.content.is_none() {
        return Err(not_ready(snapshot));
    }
    let id = found.id;
    if let Some(snapshot) = state.snapshots.get_mut(&id) {
        Arc::make_mut(snapshot).warm = count;
    }
    Ok(Response::Snapshot(id))
}

/// Never refused: the snapshot may be gone.
pub(super) fn hold(state: &mut State, now: Millis, id: SnapshotId, node: NodeId) -> Outcome {
    let is_member = state.nodes.contains_key(&node);
    let tracks_syncs = state.has_feature(DURABLE_COPIES);
    if let Some(snapshot) = state.snapshots.get_mut(&id)
        && let Some(content) = &snapshot.content
        && is_member
    {
        // From now on, checksums in the state no longer prove that the first holder has synced its files.
        let is_early = content.safety == Safety::Memory && snapshot.nodes.len() == 1;
        let snapshot = Arc::make_mut(snapshot);
        if tracks_syncs && is_early {
            snapshot.unsynced = snapshot.nodes.first().copied();
        }
        snapshot.unsynced.take_if(|unsynced| *unsynced == node);
        snapshot.nodes.insert(node);
    }

    suspensions::note_copy(state, now, id);
    schedule::prune_beside(state, now, id);
    Ok(Response::Done)
}

/// Never refused: the snapshot may be gone, or its layers may have changed since the node started.
pub(super) fn secure(
    state: &mut State,
    now: Millis,
    id: SnapshotId,
    node: NodeId,
    checksums: &Checksums,
) -> Outcome {
    if let Some(snapshot) = state.snapshots.get_mut(&id)
        && snapshot.nodes.contains(&node)
        && snapshot
            .content
            .as_ref()
            .is_some_and(|content| covers(checksums, content))
        && let snapshot = Arc::make_mut(snapshot)
        && let Some(content) = &mut snapshot.content
    {
        content.safety = Safety::Disk(checksums.clone());
        if snapshot
            .unsynced
            .take_if(|unsynced| *unsynced == node)
            .is_some()
        {
            suspensions::note_copy(state, now, id);
        }
    }
    schedule::prune_beside(state, now, id);
    Ok(Response::Done)
}

/// True if there is one checksum for each disk layer and memory layer.
fn covers(checksums: &Checksums, content: &Content) -> bool {
    content.layers.len() == checksums.layers.len()
        && content.files.memory.len() == checksums.memory.len()
}

pub(super) fn not_ready(name: &str) -> Rejection {
    Rejection::WrongState {
        kind: ObjectKind::Snapshot,
        name: name.to_owned(),
        problem: Problem::SnapshotNotReady,
    }
}
