//! The line of snapshots that led to a VM or a snapshot.

use crate::{
    ids::{SnapshotId, VmId},
    model::{HistoryStep, Snapshot, State, Vm, VmSource},
    owners::Actor,
};

/// Number of steps that an exported snapshot takes along.
pub const MAX_IMPORTED_STEPS: usize = 32;

/// The snapshots before the present state of a VM, newest first.
pub fn of_vm<'a>(state: &'a State, by: &Actor, vm: &Vm) -> Vec<&'a Snapshot> {
    let origin = vm.source.snapshot();
    let newest = captures(state, vm.id, origin, Some(vm.boot)).last();
    let newest = newest.or_else(|| state.snapshots.get(&origin?).map(|one| &**one));
    newest
        .map(|one| of_snapshot(state, by, one))
        .unwrap_or_default()
}

/// The snapshot from which a VM was forked, or to which it was last reset. Suspensions and moves do not count.
pub fn origin(state: &State, vm: &Vm) -> Option<SnapshotId> {
    let VmSource::Snapshot(source) = vm.source else {
        return None;
    };
    std::iter::successors(state.snapshots.get(&source), |one| {
        state.snapshots.get(&one.parent?)
    })
    .find(|one| one.vm.vm != vm.id || one.name.is_some())
    .map(|one| one.id)
}

/// A snapshot and those before it, newest first. Leaves out those that `by` may not see.
pub fn of_snapshot<'a>(state: &'a State, by: &Actor, snapshot: &'a Snapshot) -> Vec<&'a Snapshot> {
    let ancestors = std::iter::successors(Some(snapshot), |one| {
        state.snapshots.get(&one.parent?).map(|one| &**one)
    });
    let mut line = Vec::new();
    for ancestor in ancestors {
        let own = captures(state, ancestor.vm.vm, ancestor.parent, ancestor.boot);
        let own: Vec<_> = own.take_while(|one| one.id <= ancestor.id).collect();
        line.extend(
            own.into_iter()
                .rev()
                .filter(|one| one.ownership.is_seen_by(by)),
        );
    }
    line
}

/// The snapshots of a VM since it started from `origin`, oldest first. A VM may be reset to one origin many times, so
/// those of other boots may belong to abandoned lines.
fn captures(
    state: &State,
    vm: VmId,
    origin: Option<SnapshotId>,
    boot: Option<u64>,
) -> impl Iterator<Item = &Snapshot> {
    state
        .snapshots
        .values()
        .map(|one| &**one)
        .filter(move |one| {
            let is_in_line = origin.is_none() || one.boot.is_none() || one.boot == boot;
            one.vm.vm == vm && one.parent == origin && is_in_line && one.content.is_some()
        })
}

impl HistoryStep {
    pub fn of(snapshot: &Snapshot) -> Self {
        let mut note = snapshot.note.clone();
        if note.author.is_empty() {
            note.author.clone_from(&snapshot.ownership.owner);
        }
        let added = snapshot.content.as_ref().map(|content| {
            if content.is_flat() {
                content.stream_bytes + content.layer_bytes
            } else {
                content.files.added_bytes
            }
        });
        Self {
            name: snapshot
                .name
                .as_ref()
                .or(snapshot.template.tags.first())
                .cloned()
                .unwrap_or_default(),
            note,
            created_at: snapshot.created_at,
            added_bytes: added.unwrap_or_default(),
        }
    }
}
