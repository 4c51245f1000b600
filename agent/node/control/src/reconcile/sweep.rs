//! Removes the files of this node that [nothing refers to](super::collect).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    path::Path,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use domain::{Forgotten, NodeId, OperationId, OperationKind, OperationState, State};
use os::{failpoint, files::remove_if_there};
use qemu::{layout::Layout, machine::Engine, names::VmName, record::VmRecord};
use storage::{blobs::unhex, files::FileSet, pins::PinWatch, snapshots::Integrity};
use tokio::time::{Instant, sleep};

use super::{
    collect::{
        expected_copies, keep_only, kept_blobs, layers_without_checksums, referenced, unreferenced,
    },
    suspended::remove_evicted_records,
    trim::{known_files, trim},
};
use crate::node::Node;

/// Pause between two attempts to start a search while another one runs.
const TURN_PAUSE: Duration = Duration::from_millis(50);

/// Reasons why unused files could not be removed.
#[derive(Debug, thiserror::Error)]
pub enum SweepError {
    /// Without a quorum, the latest state is unknown, so all files are kept.
    #[error("cannot read the latest state")]
    Barrier(#[from] raft::node::Unavailable),
    /// A file could not be inspected or removed.
    #[error("cannot remove a file")]
    Io(#[from] io::Error),
    /// A VM's record cannot be read, so its files are unknown.
    #[error(transparent)]
    Record(#[from] qemu::record::RecordError),
}

/// Like [`sweep`], but first waits for a running search, which may have read the state too early. Do not drop the future.
pub(super) async fn sweep_in_turn(node: &Arc<Node>) -> Result<(), SweepError> {
    while !node.storage.begin_collection() {
        if node
            .cancel
            .run_until_cancelled(sleep(TURN_PAUSE))
            .await
            .is_none()
        {
            return Ok(());
        }
    }

    let swept = sweep(node).await;
    node.storage.end_collection();
    swept
}

/// Removes files to which neither the latest state nor a VM of this node refers, and [trims](super::trim) the others.
///
/// The order protects files that are created, or change their owner, in the meantime. Files are listed before the open
/// operations: an operation that starts later has no files in the list, and an operation that ends later has its files
/// in the state. The records of VMs are read both before and after the state, because a capture passes files from a VM
/// to a snapshot, and a fork passes files from a snapshot to a VM.
pub async fn sweep(node: &Arc<Node>) -> Result<(), SweepError> {
    remove_evicted_records(node).await;

    let engine = Arc::clone(node.vms.engine());
    let (present, earlier_records) =
        blocking(move || Ok((list_files(&engine.layout)?, records(&engine)?))).await?;

    // Begin before the state is read: a finished download or import is in the state before its pin ends.
    node.starters.expire();
    let pins = node.storage.pins.watch();
    let mut in_flight = node.operations.in_flight();
    let deadline = Instant::now() + Duration::from_secs(5);
    node.cluster.raft.read_barrier(deadline).await?;
    let state = node.cluster.state();
    node.storage.snapshots.forget_deleted(&state);

    // Files that a VM's new node receives are kept until it is known where the VM lives, even if an agent dies.
    let moves = state.operations.values().filter(|operation| {
        operation.kind == OperationKind::Move && operation.state == OperationState::Open
    });
    in_flight.extend(moves.map(|operation| operation.id));

    let engine = Arc::clone(node.vms.engine());
    let here = node.cluster.here();
    let storage = Arc::clone(&node.storage);
    let cluster = Arc::clone(&node.cluster);
    blocking(move || {
        let mut kept = pins.seen();
        // Nothing would verify these files after a restart of the host.
        for content in expected_copies(&state, here)
            .filter(|content| storage.snapshots.inspect(content) == Integrity::Good)
        {
            kept.add_content(content);
        }

        let mut candidates = present.without(&kept);
        if let Some(period) = state.disposable_period(cluster.now()) {
            keep_only(&mut candidates, &period);
            // The name of an image's file says nothing about its age.
            candidates
                .images
                .retain(|name| is_of(&period, &engine.layout.image(name)));
        }
        let records = [earlier_records, records(&engine)?];
        let own_layers = layers_without_checksums(&state, here, &records[1]);
        storage.snapshots.accept(own_layers.paths())?;

        free_unused(
            &engine, &state, here, candidates, &in_flight, &records, &pins,
        )?;
        Ok(engine.working_sets.remove_orphans(&kept.streams)?)
    })
    .await
}

fn list_files(layout: &Layout) -> io::Result<FileSet> {
    let mut images = names(&layout.images(), "")?;
    images.retain(|name| !name.ends_with(".part"));
    Ok(FileSet {
        bases: names(&layout.bases(), "")?,
        streams: names(&layout.streams(), "")?,
        layers: names(&layout.layers(), ".qcow2")?,
        images,
    })
}

/// Removes the `candidates` that nothing refers to, and trims the others. `records` were read before and after `state`.
fn free_unused(
    engine: &Engine,
    state: &State,
    node: NodeId,
    mut candidates: FileSet,
    in_flight: &BTreeSet<OperationId>,
    records: &[BTreeMap<String, VmRecord>; 2],
    pins: &PinWatch,
) -> Result<(), SweepError> {
    let layout = &engine.layout;
    let kept_period = state.kept_period(node);
    let forgotten = kept_period.as_ref();
    let kept = kept_blobs(state, node);
    candidates
        .images
        .retain(|name| unhex(name).is_none_or(|sha256| !kept.contains(&sha256)));

    // Files that are complete, and that no running operation has created.
    let settled = unreferenced(&candidates, &FileSet::default(), in_flight, forgotten).bases;

    let mut free = candidates;
    for records in records {
        let referenced = referenced(state, node, records);
        free = unreferenced(&free, &referenced, in_flight, forgotten);
    }
    free.images
        .retain(|name| is_disposable(state, forgotten, layout, name));
    for path in free.paths() {
        remove(pins, layout, &path)?;
    }

    let mut known = known_files(state, node, &records[1]);
    known.retain(|file| settled.contains(&file.0));
    if !known.is_empty() {
        let records = records.iter().flat_map(BTreeMap::values);
        let streams = names(&layout.streams(), "")?;
        trim(&engine.bases, pins, known, records, streams)?;
    }
    Ok(())
}

/// False for a file of an image that is still arriving, or that dates from a period that the state has lost.
fn is_disposable(
    state: &State,
    forgotten: Option<&Forgotten>,
    layout: &Layout,
    name: &str,
) -> bool {
    let path = layout.image(name);
    let is_forgotten = forgotten.is_some_and(|forgotten| is_of(forgotten, &path));
    let is_arriving = path.is_symlink()
        && unhex(name).is_some_and(|sha256| !state.holders_of_blob(&sha256).is_empty());
    !is_forgotten && !is_arriving
}

/// Removes the file at a `relative` path, unless it is pinned.
fn remove(pins: &PinWatch, layout: &Layout, relative: &str) -> io::Result<()> {
    let path = layout.root().join(relative);

    // Freeing the blocks of a large file takes long. It happens when the file is closed, while no pin waits. A link
    // leads to the page server, which may not answer.
    let _open = (!path.is_symlink()).then(|| File::open(&path));
    let Some(removed) = pins.unless_pinned(relative, || remove_if_there(&path)) else {
        return Ok(());
    };
    removed?;

    tracing::debug!(file = relative, "removed a file that nothing refers to");
    if path.starts_with(layout.images()) {
        failpoint::reached("evict.blob-removed");
    } else {
        failpoint::reached("remove.file-removed");
    }
    Ok(())
}

/// Runs blocking file operations outside the async runtime's threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SweepError> + Send + 'static,
) -> Result<T, SweepError> {
    common::blocking::blocking(move || Ok(work())).await?
}

/// Reads the records of all VMs on this node, by VM id.
pub(super) fn records(engine: &Engine) -> Result<BTreeMap<String, VmRecord>, SweepError> {
    // Prevents renames during the listing: a folder that is renamed in between could be missed.
    let _names_stay = engine.naming.read();
    let mut records = BTreeMap::new();
    for name in names(&engine.layout.vms(), "")? {
        let record = VmRecord::load(&engine.layout.vm(&VmName(name.clone())))?;
        records.extend(record.map(|record| (name, record)));
    }
    Ok(records)
}

/// True if a file was last written in a period that the state has lost.
fn is_of(forgotten: &Forgotten, file: &Path) -> bool {
    let written = fs::metadata(file).and_then(|metadata| metadata.modified());
    let at = written.map(|at| at.duration_since(UNIX_EPOCH).unwrap_or_default());
    at.is_ok_and(|at| {
        let at = u64::try_from(at.as_millis()).unwrap_or(u64::MAX);
        (forgotten.from..=forgotten.to).contains(&at)
    })
}

fn names(folder: &Path, ending: &str) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        if let Some(name) = name.to_str().and_then(|name| name.strip_suffix(ending)) {
            names.insert(name.to_owned());
        }
    }
    Ok(names)
}
