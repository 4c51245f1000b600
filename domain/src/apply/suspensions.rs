//! Lets a suspension take the place of the VM's earlier one in the tree of snapshots. Otherwise a VM that sleeps often
//! would keep all of its suspensions. Each snapshot names all files that it needs.
//!
//! An earlier suspension with a copy stays as the *fallback* until the new one has a copy, too.

use std::sync::Arc;

use super::{removal, rescue};
use crate::{Millis, Snapshot, SnapshotId, State, VmSource, features::SECOND_COPIES};

impl State {
    pub fn earlier_suspension(&self, snapshot: &Snapshot) -> Option<&Arc<Snapshot>> {
        let parent = self.snapshots.get(&snapshot.parent?)?;
        (parent.vm.vm == snapshot.vm.vm && !parent.is_named()).then_some(parent)
    }
}

/// Deletes the suspensions before `id`, except for a fallback.
pub(super) fn replace_earlier(state: &mut State, now: Millis, id: SnapshotId) {
    if !state.has_feature(SECOND_COPIES) {
        return unlink_earlier(state, now, id);
    }

    while let Some(latest) = state.snapshots.get(&id)
        && let Some(earlier) = state.earlier_suspension(latest)
        && !is_fallback(state, earlier, latest)
    {
        unlink_earlier(state, now, id);
    }
}

/// Deletes the fallback that a new copy of the snapshot `id` has made unnecessary.
pub(super) fn note_copy(state: &mut State, now: Millis, id: SnapshotId) {
    if state.has_feature(SECOND_COPIES) && is_latest_suspension(state, id) {
        replace_earlier(state, now, id);
    }
}

/// Deletes the fallback of a suspension that is discarded.
pub(super) fn drop_fallback(state: &mut State, now: Millis, id: SnapshotId) {
    if state.has_feature(SECOND_COPIES) && is_latest_suspension(state, id) {
        unlink_earlier(state, now, id);
    }
}

pub(super) fn is_latest_suspension(state: &State, id: SnapshotId) -> bool {
    state
        .snapshots
        .get(&id)
        .filter(|snapshot| !snapshot.is_named() && !snapshot.is_scheduled)
        .and_then(|snapshot| state.vms.get(&snapshot.vm.vm))
        .is_some_and(|vm| vm.source == VmSource::Snapshot(id))
}

fn is_fallback(state: &State, earlier: &Snapshot, latest: &Snapshot) -> bool {
    let is_safer_in_bucket = earlier.is_in_bucket;
    let vm = state.vms.get(&latest.vm.vm);
    let gets_copy =
        state.wants_second_copy(latest) || vm.is_some_and(|vm| rescue::is_departing(state, vm));
    let lacks_copy = latest.nodes.len() < 2 || latest.has_unsynced_holder();
    let is_safer_on_nodes = earlier.nodes.len() > 1 && lacks_copy && gets_copy;

    !latest.is_in_bucket && (is_safer_in_bucket || is_safer_on_nodes)
}

fn unlink_earlier(state: &mut State, now: Millis, id: SnapshotId) {
    let earlier = state
        .snapshots
        .get(&id)
        .and_then(|latest| state.earlier_suspension(latest))
        .cloned();

    if let Some(earlier) = earlier
        && let Some(latest) = state.snapshots.get_mut(&id)
    {
        Arc::make_mut(latest).parent = earlier.parent;
        removal::collect(state, now, Some(earlier.id));
    }
}
