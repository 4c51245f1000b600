//! Plans the work on snapshots: copies to fetch, files to sync or to verify, and losses to report.

use std::{collections::BTreeSet, sync::Arc};

use domain::{ImageId, NodeId, OperationKind, OperationState, Safety, Snapshot, SnapshotId, State};

use super::{Action, FilesStatus, Observed};

/// Maximum number of snapshots that a node fetches at once to hold copies. Snapshots that VMs wait for are fetched in
/// addition.
const COPIES_AT_ONCE: usize = 4;

/// True if a snapshot exists only on other nodes.
pub(super) fn is_elsewhere(state: &State, node: NodeId, snapshot: SnapshotId) -> bool {
    let found = state.snapshots.get(&snapshot);
    found.is_some_and(|found| !found.nodes.is_empty() && !found.nodes.contains(&node))
}

/// What to fetch for a snapshot copy that this node must hold.
pub(super) enum Missing {
    /// The snapshot's image, which comes first: without it, nothing could be started from the copy.
    Image(ImageId),
    Snapshot(SnapshotId),
}

/// Returns what to fetch for copies, newest snapshots first. A snapshot is copied only once its checksums are known, so
/// that the copy can be verified.
pub(super) fn missing_copies(state: &State, node: NodeId, observed: &Observed) -> Vec<Missing> {
    let wanted = state.snapshots.managed().filter(|snapshot| {
        let content = snapshot.content.as_ref();
        snapshot.copies.contains(&node)
            && is_elsewhere(state, node, snapshot.id)
            && content.is_some_and(|content| matches!(content.safety, Safety::Disk(_)))
    });
    let wanted: Vec<_> = wanted.collect();
    let copy = |snapshot: &Arc<Snapshot>| {
        let missing = snapshot
            .spec
            .images()
            .find(|image| !observed.images.contains(image));
        missing.map_or(Missing::Snapshot(snapshot.id), Missing::Image)
    };
    let newest = wanted.into_iter().rev().take(COPIES_AT_ONCE);
    newest.map(copy).collect()
}

/// Plans the actions for snapshots. Lost snapshots are reported. Then one snapshot is verified or synced to disk:
/// verification comes first, and snapshots that are needed now come before others.
pub(super) fn plan_snapshots(
    state: &State,
    node: NodeId,
    observed: &Observed,
    wanted: &BTreeSet<SnapshotId>,
) -> Vec<Action> {
    let mut actions = Vec::new();
    let (mut verify, mut secure) = (Vec::new(), Vec::new());
    let checked = observed.snapshots.keys();
    for snapshot in checked.filter_map(|id| state.snapshots.get(id)) {
        let (true, Some(content)) = (snapshot.nodes.contains(&node), &snapshot.content) else {
            continue;
        };
        let id = snapshot.id;
        let mut lost = |reason: &str| {
            actions.push(Action::ReportLost {
                snapshot: id,
                reason: reason.to_owned(),
            });
        };
        match (observed.snapshots.get(&id), &content.safety) {
            (None, _) | (Some(FilesStatus::Good), Safety::Disk(_)) => {}
            (Some(FilesStatus::Gone), _) => lost("its files are gone from its node"),
            (Some(FilesStatus::Damaged(reason)), _) => lost(reason),
            (Some(FilesStatus::Unverified), Safety::Memory) => {
                lost("its node's host was restarted before its files were on disk");
            }
            (Some(FilesStatus::Unverified), Safety::Disk(_)) => verify.push(id),
            // A suspension syncs its snapshot itself.
            (Some(FilesStatus::Good), Safety::Memory) if is_being_suspended(state, snapshot) => {}
            (Some(FilesStatus::Good), Safety::Memory) => secure.push(id),
        }
    }
    if !observed.storing {
        let first = verify
            .iter()
            .find(|id| wanted.contains(id))
            .or(verify.first());
        let next_to_secure = secure
            .iter()
            .find(|id| wanted.contains(id))
            .or(secure.first());
        let next = match (first, next_to_secure) {
            (Some(id), _) => Some(Action::Verify(*id)),
            (None, Some(id)) => Some(Action::Secure(*id)),
            (None, None) => None,
        };
        actions.extend(next);
    }
    actions
}

fn is_being_suspended(state: &State, snapshot: &Snapshot) -> bool {
    state
        .operations
        .get(&snapshot.operation)
        .is_some_and(|operation| {
            operation.kind == OperationKind::Suspend && operation.state == OperationState::Open
        })
}
