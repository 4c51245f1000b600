//! Finds files of this node that nothing refers to any more. Pure; `super::sweep` removes the files.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};

use domain::{
    Content, DERIVED_IDS, Forgotten, NodeId, OperationId, Retention, Safety, State, VmId,
};
use qemu::record::VmRecord;
use storage::files::FileSet;

/// The files to which something refers: snapshots in the state, and the records of this node's VMs, which
/// are given by VM id. Files of operations that are open or may come must be kept, too: see [`unreferenced`].
pub fn referenced(state: &State, node: NodeId, records: &BTreeMap<String, VmRecord>) -> FileSet {
    let mut files = FileSet::default();
    for snapshot in state
        .snapshots
        .values()
        .filter(|snapshot| snapshot.nodes.contains(&node))
    {
        if let Some(content) = &snapshot.content {
            files.add_content(content);
        }
    }

    for vm in state.vms.of(node) {
        let id = vm.id.to_string();
        // Without a record on this node, only the overlay of a first boot and the disk in the state are known.
        if !records.contains_key(&id) && !state.rests_in_bucket(vm) {
            files.layers.insert(id);
            files.add_layers(vm.disk.as_deref().unwrap_or_default());
        }
    }
    for record in records.values() {
        files.add_record(record);
    }
    files
}

/// The layers of VMs' disks that belong to no snapshot on this node's disk. Nothing can verify them after a reboot.
pub fn layers_without_checksums(
    state: &State,
    node: NodeId,
    records: &BTreeMap<String, VmRecord>,
) -> FileSet {
    let mut own = FileSet::default();
    for record in records.values() {
        own.layers.extend(record.layer_files().map(|layer| layer.0));
    }
    // A VM that has not run since its disk was moved here has no record.
    for vm in state.vms.of(node) {
        own.add_layers(vm.disk.as_deref().unwrap_or_default());
    }

    let mut with_checksums = FileSet::default();
    let held = state
        .snapshots
        .values()
        .filter(|snapshot| snapshot.nodes.contains(&node));
    for content in held.filter_map(|snapshot| snapshot.content.as_ref()) {
        if content.safety != Safety::Memory {
            with_checksums.add_layers(&content.layers);
        }
    }
    own.without(&with_checksums)
}

/// The snapshots whose second copy may come to `node`. It keeps what it has of their files, so that a VM's next
/// suspension costs only its new layers, although it replaces the previous one.
pub fn expected_copies(state: &State, node: NodeId) -> impl Iterator<Item = &Content> {
    let takes_copies = state
        .nodes
        .get(&node)
        .is_some_and(|own| own.drain.is_none());
    state
        .snapshots
        .values()
        .filter(move |snapshot| takes_copies && !snapshot.nodes.contains(&node))
        .filter(|snapshot| {
            state.lacks_second_copy(domain::Holding::Snapshot(snapshot.id), |_| true)
        })
        .filter_map(|snapshot| snapshot.content.as_ref())
}

/// The hashes of the files of those images that `node` holds or needs.
pub fn kept_blobs(state: &State, node: NodeId) -> BTreeSet<[u8; 32]> {
    let retention = Retention::of(state, node);
    let kept = state
        .images
        .values()
        .filter(|image| retention.keeps_files_of(image));
    kept.flat_map(|image| image.blobs())
        .map(|blob| blob.sha256)
        .collect()
}

/// The files in `present` that can be removed. Keeps files that are referenced, that belong to an open operation, or
/// that date from a period that the state has lost: a newer state may refer to them, and may still be restored. Names
/// of image files do not show their age, so the caller checks them.
pub fn unreferenced(
    present: &FileSet,
    referenced: &FileSet,
    in_flight: &BTreeSet<OperationId>,
    forgotten: Option<&Forgotten>,
) -> FileSet {
    let mut free = present.clone().without(referenced);
    for names in [&mut free.bases, &mut free.streams, &mut free.layers] {
        names.retain(|name| !belongs_to(name, in_flight) && !is_forgotten(name, forgotten));
    }
    free
}

/// Limits the files of VMs and snapshots to those that date from `period`.
pub fn keep_only(files: &mut FileSet, period: &Forgotten) {
    for names in [&mut files.bases, &mut files.streams, &mut files.layers] {
        names.retain(|name| is_forgotten(name, Some(period)));
    }
}

/// True if a file's name derives from one of these operations. A name that is not an id is not one of our files, and is
/// kept.
fn belongs_to(name: &str, operations: &BTreeSet<OperationId>) -> bool {
    match name.parse::<OperationId>() {
        Ok(id) => operations.contains(&OperationId(id.0 & !(DERIVED_IDS - 1))),
        Err(_) => true,
    }
}

/// True if a file dates from a period that the state has lost.
fn is_forgotten(name: &str, forgotten: Option<&Forgotten>) -> bool {
    let id = name.parse::<VmId>();
    forgotten.is_some_and(|forgotten| id.is_ok_and(|id| forgotten.contains(id.0)))
}
