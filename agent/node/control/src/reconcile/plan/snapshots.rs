//! Plans the work on snapshots: copies to fetch, files to sync or to verify, and losses to report.

use std::collections::BTreeSet;

use domain::{ImageId, NodeId, OperationKind, OperationState, Safety, Snapshot, SnapshotId, State};

use super::{Action, FilesStatus, Observed};

/// True if a snapshot exists only on other nodes, or in the bucket.
pub(super) fn is_elsewhere(state: &State, node: NodeId, snapshot: SnapshotId) -> bool {
    let found = state.snapshots.get(&snapshot);
    found.is_some_and(|found| !found.is_lost() && !found.nodes.contains(&node))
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
    let copies = state.snapshots.managed().filter(|snapshot| {
        let content = snapshot.content.as_ref();
        state.must_hold(snapshot, node)
            && is_elsewhere(state, node, snapshot.id)
            && content.is_some_and(|content| matches!(content.safety, Safety::Disk(_)))
    });
    let copies: Vec<_> = copies.collect();

    let mut missing = Vec::new();
    for snapshot in copies.into_iter().rev().take(observed.sizing.copies) {
        // VMs can use an image that is still arriving, but a copy with it would not survive the loss of its source.
        let image = snapshot
            .spec
            .images()
            .find(|image| !observed.images.contains(image) || observed.fetching.contains(image));
        missing.push(image.map_or(Missing::Snapshot(snapshot.id), Missing::Image));
    }
    missing.extend(
        images_of_held_copies(state, node)
            .take(observed.sizing.copies)
            .map(Missing::Image),
    );
    missing
}

/// The images that only other nodes hold, of requested copies that a fork has already brought here.
fn images_of_held_copies(state: &State, node: NodeId) -> impl Iterator<Item = ImageId> {
    state
        .snapshots
        .managed()
        .filter(move |snapshot| snapshot.copies.contains(&node) && snapshot.nodes.contains(&node))
        .flat_map(|snapshot| snapshot.spec.images())
        .filter_map(|id| state.images.get(&id))
        .filter(move |image| !image.is_lost() && !image.nodes.contains(&node))
        .map(|image| image.id)
}

/// Plans the actions for snapshots. Lost snapshots are reported. Then a few snapshots are verified or synced to disk:
/// verification comes first, and snapshots that are needed now come before others.
pub(super) fn plan_snapshots(
    state: &State,
    node: NodeId,
    observed: &Observed,
    awaited: &BTreeSet<SnapshotId>,
) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut verify = Vec::new();
    let mut secure = Vec::new();
    let checked = observed.snapshots.keys();
    for snapshot in checked.filter_map(|id| state.snapshots.get(id)) {
        let content = match &snapshot.content {
            Some(content) if snapshot.nodes.contains(&node) => content,
            _ => continue,
        };
        let id = snapshot.id;

        match (observed.snapshots.get(&id), &content.safety) {
            (Some(FilesStatus::Good), Safety::Disk(_))
                if snapshot.unsynced == Some(node) || observed.unsynced.contains(&id) =>
            {
                secure.push(snapshot);
            }
            (None, _) | (Some(FilesStatus::Good), Safety::Disk(_)) => {}
            (Some(FilesStatus::Gone), _) => {
                actions.push(lost(id, "its files are gone from its node"))
            }
            (Some(FilesStatus::Damaged(reason)), _) => actions.push(lost(id, reason)),
            (Some(FilesStatus::Unverified), Safety::Disk(_)) => verify.push(snapshot),
            // A suspension syncs its snapshot itself.
            (Some(_), Safety::Memory) if is_being_suspended(state, snapshot) => {}
            // A new snapshot with older, unverified layers needs its checksums before it can be verified.
            (Some(FilesStatus::Good | FilesStatus::Unverified), Safety::Memory) => {
                secure.push(snapshot);
            }
        }
    }

    verify.sort_by_key(|snapshot| !awaited.contains(&snapshot.id));
    // The call that has given a snapshot its name waits for the sync.
    secure.sort_by_key(|snapshot| (!awaited.contains(&snapshot.id), !snapshot.is_named()));
    let verify = verify
        .into_iter()
        .map(|one| (one.vm.vm, Action::Verify(one.id)));
    let secure = secure
        .into_iter()
        .map(|one| (one.vm.vm, Action::Secure(one.id)));

    // The snapshots of one VM have most files in common, so they take turns.
    let mut storing = observed.storing.clone();
    for (vm, action) in verify.chain(secure) {
        if storing.len() < observed.sizing.syncs && storing.insert(vm) {
            actions.push(action);
        }
    }
    actions
}

fn lost(snapshot: SnapshotId, reason: &str) -> Action {
    Action::ReportLost {
        snapshot,
        reason: reason.to_owned(),
    }
}

fn is_being_suspended(state: &State, snapshot: &Snapshot) -> bool {
    state
        .operations
        .get(&snapshot.operation)
        .is_some_and(|operation| {
            operation.kind == OperationKind::Suspend && operation.state == OperationState::Open
        })
}
