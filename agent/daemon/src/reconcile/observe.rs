//! Observes this node: the VMs' tasks, running operations, and files.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use domain::{SnapshotId, State};

use super::plan::{FilesStatus, Observed};
use crate::{
    node::Node,
    storage::snapshots::{Integrity, files_of},
};

/// Observes everything that planning needs, and returns it with the state for the plan. The state must be read last:
/// with an older state, work that has already begun for a newer one would look like work that was never requested.
pub fn observe(node: &Node, latest: impl FnOnce() -> Arc<State>) -> (Arc<State>, Observed) {
    let (vms, operations, held) = (
        node.vms.observe(),
        node.operations.running(),
        node.pool.held(),
    );
    let (fetching, storing) = (node.storage.fetching(), node.storage.store.is_busy());
    let coming = node.storage.transfers.coming();
    let plugged = node.networks.switch.observe(|vm| node.vms.pid_of(vm));
    // Read this before the state, so that the state is at least as new as the one it refers to.
    let caught_up = node.cluster.has_caught_up();
    let state = latest();
    let copies = state.snapshots.values();
    let copies = copies.filter(|snapshot| snapshot.copies.contains(&node.cluster.here()));
    let vms_here = state
        .vms
        .of(node.cluster.here())
        .flat_map(|vm| vm.spec.images());
    let wanted: BTreeSet<_> = vms_here
        .chain(copies.flat_map(|snapshot| snapshot.spec.images()))
        .collect();
    let observed = Observed {
        vms,
        caught_up,
        operations,
        images: wanted
            .into_iter()
            .filter(|image| node.storage.has_image(&state, *image))
            .collect(),
        fetching,
        held,
        snapshots: snapshots(node, &state),
        storing,
        coming,
        plugged,
    };
    (state, observed)
}

/// Condition of the files of this node's snapshots.
fn snapshots(node: &Node, state: &State) -> BTreeMap<SnapshotId, FilesStatus> {
    let layout = &node.vms.engine().layout;
    let mut exists = BTreeMap::new();
    let ours = state
        .snapshots
        .values()
        .filter(|snapshot| snapshot.nodes.contains(&node.cluster.here()));
    ours.filter_map(|snapshot| {
        let content = snapshot.content.as_ref()?;
        // Snapshots of one history have most files in common.
        let whole = files_of(content).all(|file| {
            *exists
                .entry(file)
                .or_insert_with_key(|file| file.path(layout).exists())
        });
        let files = match node.storage.store.inspect(content) {
            _ if !whole => FilesStatus::Gone,
            Integrity::Good => FilesStatus::Good,
            Integrity::Unverified => FilesStatus::Unverified,
            Integrity::Damaged(reason) => FilesStatus::Damaged(reason),
        };
        Some((snapshot.id, files))
    })
    .collect()
}
