//! Frees the pages of bases and memory layers that no snapshot and no VM needs any more.
//!
//! A capture builds on the previous one, so it needs no page of an older file that the previous one did not need. The
//! needed pages of a file therefore only become fewer. Any copy of the file has them, however often it was trimmed, as
//! long as a node trims only files of which it knows all uses.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use domain::{FileId, NodeId, OperationKind, OperationState, State, VmId, VmSource};
use qemu::{
    bases::Bases,
    layout,
    memory_map::MemoryMap,
    names::{BaseName, StreamName},
    page_set::PageSet,
    record::VmRecord,
};
use storage::{names::base_name, pins::PinWatch};

/// The files of memory whose uses `node` knows completely: it holds every snapshot that has them, and each VM on
/// another node needs no more of them than one of these snapshots. `records` are those of the node's VMs, by id.
pub(super) fn known_files(
    state: &State,
    node: NodeId,
    records: &BTreeMap<String, VmRecord>,
) -> BTreeSet<BaseName> {
    let mut files = BTreeMap::new();
    let mut unknown = BTreeSet::<FileId>::new();
    for snapshot in state.snapshots.values() {
        let Some(content) = &snapshot.content else {
            continue;
        };
        let memory = content.memory().map(|used| used.file);
        if snapshot.nodes.contains(&node) && !content.is_flat() {
            files.extend(memory.map(|file| (file, snapshot.lineage)))
        } else {
            unknown.extend(memory)
        }
    }

    // Lineages with a VM that may need anything.
    let mut unsettled = BTreeSet::new();
    for vm in state.vms.values() {
        let last = vm.builds_on();
        let memory = last
            .iter()
            .flat_map(|last| &last.files.memory)
            .map(|used| used.file);
        if vm.node == node {
            let shared = records
                .get(&vm.id.to_string())
                .into_iter()
                .flat_map(shared_layers);
            files.extend(memory.chain(shared).map(|file| (file, vm.lineage)));
        } else if last.is_some_and(|last| !state.snapshots.contains_key(&last.snapshot)) {
            unknown.extend(memory);
        } else if matches!(vm.source, VmSource::Snapshot(source) if !state.snapshots.contains_key(&source))
        {
            unsettled.insert(vm.lineage);
        }
    }

    // A VM that is being moved has files that the state does not show.
    let moves = state
        .operations
        .values()
        .filter(|one| one.kind == OperationKind::Move && one.state == OperationState::Open);
    unsettled.extend(moves.filter_map(|one| Some(state.vms.get(&one.vm?)?.lineage)));

    files.retain(|file, lineage| !unknown.contains(file) && !unsettled.contains(lineage));
    files.into_keys().map(base_name).collect()
}

/// The layers that a VM has written and maps. The state may no longer list them.
fn shared_layers(record: &VmRecord) -> impl Iterator<Item = FileId> {
    let names = record.shared.iter().flat_map(MemoryMap::files);
    names.filter_map(|name| Some(name.0.parse::<VmId>().ok()?.0))
}

/// Frees all pages of `files` that neither a VM's record nor one of the node's streams needs.
///
/// Streams are used instead of the state's snapshots, since a stream also exists during its capture, and for a snapshot
/// that the state has lost. `streams` must have been listed after `files` existed and `records` were read.
pub(super) fn trim<'a>(
    bases: &Bases,
    pins: &PinWatch,
    files: BTreeSet<BaseName>,
    records: impl Iterator<Item = &'a VmRecord>,
    streams: BTreeSet<String>,
) -> io::Result<()> {
    let mut needed: BTreeMap<_, _> = files
        .into_iter()
        .map(|file| (file, PageSet::default()))
        .collect();

    let of_streams = streams
        .into_iter()
        .filter_map(|stream| loadable_map(bases, &StreamName(stream)).transpose());
    for map in records
        .flat_map(VmRecord::memory_maps)
        .map(Ok)
        .chain(of_streams)
    {
        let map = map?;
        if let Some(flat) = map.flat_base() {
            needed.remove(flat);
        }
        for (file, used) in map.files().iter().zip(map.used_pages()) {
            if let Some(needed) = needed.get_mut(file) {
                needed.extend(&used);
            }
        }
    }

    // A file that no map has is deleted as a whole when nothing refers to it.
    for (file, pages) in needed.iter().filter(|(_, pages)| !pages.is_empty()) {
        pins.unless_pinned(&layout::base(file), || bases.trim(file, pages))
            .transpose()?;
    }
    Ok(())
}

/// The memory map of a stream. `None` if it has none, or if the stream can never be loaded.
fn loadable_map(bases: &Bases, stream: &StreamName) -> io::Result<Option<MemoryMap>> {
    bases.map_of(stream).or_else(|error| match error.kind() {
        // A capture has failed and removed its stream, or the stream is damaged.
        io::ErrorKind::NotFound | io::ErrorKind::InvalidData => Ok(None),
        _ => Err(error),
    })
}
