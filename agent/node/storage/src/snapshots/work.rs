//! Syncs snapshots to disk, so that they survive a reboot of the host, and verifies them after one. Works
//! [in small pieces](crate::pieces).

use std::{
    collections::{BTreeMap, BTreeSet},
    io, iter,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use client::failure::chain;
use common::blocking::blocking;
use domain::{
    Checksums, Content, FileId, OperationState, Safety, SecureSnapshot, SnapshotId, State,
};
use os::{failpoint, write_back::sync_folder};
use qemu::{
    checksum::{self, Checksum},
    layout,
    names::BaseName,
    starter_base,
};
use tokio::time::sleep;

use super::files_of;
use crate::{
    Storage,
    names::{base_name, layer_name, stream_name},
    transfer::FileName,
};

/// Pause after a failure, before the work is planned again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Kind of work on a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Sync the files to disk, and record their checksums.
    Secure,
    /// Compare the files with their checksums.
    Verify,
}

/// An error with a snapshot's file.
#[derive(Debug, thiserror::Error)]
#[error("{}", .path.display())]
struct WorkError {
    path: PathBuf,
    #[source]
    source: io::Error,
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> WorkError {
    let path = path.to_owned();
    move |source| WorkError { path, source }
}

/// Starts work on a snapshot, unless work on another one of the same VM is running.
pub fn begin(storage: &Arc<Storage>, state: &Arc<State>, work: Work, snapshot: SnapshotId) {
    let Some(found) = state.snapshots.get(&snapshot) else {
        return;
    };
    let Some(content) = found.content.clone() else {
        return;
    };
    let vm = found.vm.vm;
    if !storage.snapshots.storing.lock().insert(vm) {
        return;
    }

    let context = Arc::clone(storage);
    let state = Arc::clone(state);
    storage.tasks.spawn(async move {
        let _hurry = is_awaited(&state, work, snapshot).then(|| context.snapshots.hurry());
        tokio::select! {
            () = context.cancel.cancelled() => {}
            () = attempt(&context, &state, work, snapshot, &content) => {}
        }
        context.snapshots.storing.lock().remove(&vm);
        context.wake.notify_one();
    });
}

/// Does the work once. Pauses after a failure, because the next plan repeats the work.
async fn attempt(
    storage: &Arc<Storage>,
    state: &State,
    work: Work,
    snapshot: SnapshotId,
    content: &Content,
) {
    let result = match work {
        Work::Secure => secure(storage, state, snapshot, content).await,
        Work::Verify => verify(storage, content).await,
    };
    let Err(error) = result else { return };

    if storage.cluster.state().snapshots.contains_key(&snapshot) {
        tracing::warn!(
            %snapshot,
            ?work,
            error = %chain(&error),
            "cannot sync or verify a snapshot's files; trying again"
        );
        sleep(RETRY_PAUSE).await;
    } else {
        tracing::debug!(%snapshot, "a snapshot was deleted while its files were being synced or verified");
    }
}

/// True if an operation waits for the work, a user who has requested copies, or the copies on other nodes.
fn is_awaited(state: &State, work: Work, snapshot: SnapshotId) -> bool {
    match work {
        Work::Secure => state.snapshots.get(&snapshot).is_some_and(|snapshot| {
            let is_requested = snapshot.replicas > 0 && !snapshot.is_scheduled;
            is_requested || snapshot.copies.len() > 1
        }),
        Work::Verify => state.operations.values().any(|operation| {
            operation.snapshot == snapshot && operation.state == OperationState::Open
        }),
    }
}

/// Syncs a snapshot beside the background work. Tries again until the snapshot is on disk, lost or deleted.
pub async fn secure_now(storage: &Arc<Storage>, snapshot: SnapshotId) {
    loop {
        let state = storage.cluster.state();
        let content = state
            .snapshots
            .get(&snapshot)
            .and_then(|found| found.content.as_ref());
        let Some(content) = content.filter(|content| content.safety == Safety::Memory) else {
            return;
        };
        // Checksums of what a reboot has left would declare damaged files intact. The reconciler reports the loss.
        if storage.snapshots.was_lost_in_reboot(content) {
            return;
        }

        let Err(error) = secure(storage, &state, snapshot, content).await else {
            return;
        };
        tracing::warn!(%snapshot, error = %chain(&error), "cannot sync a snapshot's files; trying again");
        sleep(RETRY_PAUSE).await;
    }
}

async fn secure(
    storage: &Arc<Storage>,
    state: &State,
    snapshot: SnapshotId,
    content: &Content,
) -> Result<(), WorkError> {
    debug_assert!(!storage.snapshots.was_lost_in_reboot(content));
    let layout = &storage.layout;
    let known = Known::of(storage, state, snapshot);

    let mut base = 0;
    if content.is_flat() {
        base = sync_and_sum(storage, FileName::Base(content.base), &known).await?;
    }
    let memory = secure_memory(storage, content, &known).await?;
    failpoint::reached("secure.base-kept");

    let mut layers = Vec::new();
    for layer in &content.layers {
        layers.push(sync_and_sum(storage, FileName::DiskLayer(*layer), &known).await?);
        failpoint::reached("secure.layer-kept");
    }

    let stream = layout.stream(&stream_name(content.stream));
    storage.sync_file(&stream).await.map_err(at(&stream))?;
    failpoint::reached("secure.stream-kept");

    for folder in [layout.bases(), layout.layers(), layout.streams()] {
        let path = folder.clone();
        blocking(move || sync_folder(&path))
            .await
            .map_err(at(&folder))?;
    }
    storage.snapshots.note_synced(snapshot);
    failpoint::reached("secure.folders-synced");
    let unsynced = state
        .snapshots
        .get(&snapshot)
        .and_then(|found| found.unsynced);
    if content.safety != Safety::Memory && unsynced != Some(storage.cluster.here()) {
        return Ok(());
    }

    let checksums = Checksums {
        base,
        memory,
        layers,
    };
    let report = SecureSnapshot {
        snapshot,
        node: storage.cluster.here(),
        checksums,
    };
    storage.cluster.report(report.into()).await;
    failpoint::reached("secure.told");
    tracing::debug!(%snapshot, "a snapshot is on disk");
    Ok(())
}

/// Syncs the files of a snapshot's memory, and returns the checksums of the used pages. Empty for a flat snapshot.
async fn secure_memory(
    storage: &Storage,
    content: &Content,
    known: &Known,
) -> Result<Vec<Checksum>, WorkError> {
    let files = used_pages(storage, content).await?;
    let mut sums = Vec::new();
    for (used, (name, pages)) in content.files.memory.iter().zip(files) {
        let path = storage.layout.base(&name);
        let is_new = !known.synced.contains(&FileName::Base(used.file));
        if is_new {
            storage.sync_memory(&name).await.map_err(at(&path))?;
        }
        sums.push(storage.sum_pages(&name, pages).await.map_err(at(&path))?);

        if is_new {
            let bases = storage.host.engine.bases.clone();
            blocking(move || bases.evict_unused_copy(&name))
                .await
                .map_err(at(&path))?;
        }
    }
    Ok(sums)
}

/// What is known about a snapshot's files, because other snapshots have them too.
#[derive(Debug, Default)]
struct Known {
    /// The files that are on this node's disk.
    synced: BTreeSet<FileName>,
    /// Of flat bases and disk layers. The checksums of other files of memory differ between snapshots.
    checksums: BTreeMap<FileName, Checksum>,
}

impl Known {
    /// Looks at the snapshots that can share files with `snapshot`: its ancestors, and the other captures of its VM.
    fn of(storage: &Storage, state: &State, snapshot: SnapshotId) -> Self {
        let snapshot = state.snapshots.get(&snapshot);
        let ancestors = iter::successors(snapshot, |child| state.snapshots.get(&child.parent?));
        let captures = snapshot
            .into_iter()
            .flat_map(|snapshot| state.snapshots.captured_from(snapshot.vm.vm));

        let mut known = Self::default();
        let mut last_synced = None;
        let ours = ancestors
            .chain(captures)
            .filter(|snapshot| snapshot.nodes.contains(&storage.cluster.here()));
        for snapshot in ours {
            let Some(content) = &snapshot.content else {
                continue;
            };
            if storage.snapshots.has_synced(snapshot.id) {
                known.add_synced(content, last_synced.replace(content));
            }
            if let Safety::Disk(sums) = &content.safety {
                known.add_checksums(content, sums);
            }
        }
        known
    }

    /// Skips the files with which `previous` begins too. These are nearly all files of a checkpoint.
    fn add_synced(&mut self, content: &Content, previous: Option<&Content>) {
        let mut added = previous.into_iter().flat_map(files_of);
        let new = files_of(content).skip_while(|file| added.next() == Some(*file));
        self.synced.extend(new);
    }

    fn add_checksums(&mut self, content: &Content, sums: &Checksums) {
        if content.is_flat() {
            self.checksums
                .insert(FileName::Base(content.base), sums.base);
        }

        let layers = content.layers.iter().copied().map(FileName::DiskLayer);
        self.checksums
            .extend(layers.zip(sums.layers.iter().copied()));
    }
}

/// Syncs a flat base or a disk layer to disk, and returns its checksum.
async fn sync_and_sum(
    storage: &Storage,
    file: FileName,
    known: &Known,
) -> Result<Checksum, WorkError> {
    let path = file.path(&storage.layout);
    if !known.synced.contains(&file) {
        storage.sync_file(&path).await.map_err(at(&path))?;
    }

    match known.checksums.get(&file) {
        Some(checksum) => Ok(*checksum),
        None => storage.sum_file(&path).await.map_err(at(&path)),
    }
}

/// Returns the files of a snapshot's memory with the pages that it uses. Empty for a flat snapshot.
async fn used_pages(
    storage: &Storage,
    content: &Content,
) -> Result<Vec<(BaseName, Vec<Range<u32>>)>, WorkError> {
    if content.is_flat() {
        return Ok(Vec::new());
    }
    let bases = storage.host.engine.bases.clone();
    let stream = stream_name(content.stream);
    let path = storage.layout.stream(&stream);
    let map = blocking(move || {
        let map = bases.map_of(&stream)?;
        map.ok_or_else(|| io::Error::other("it has no memory map"))
    });
    let map = map.await.map_err(at(&path))?;
    Ok(map.files().iter().cloned().zip(map.used_pages()).collect())
}

/// Verifies the unverified files of a snapshot. Damaged files are recorded; the next plan then reports the snapshots
/// that contain them.
async fn verify(storage: &Arc<Storage>, content: &Content) -> Result<(), WorkError> {
    let Safety::Disk(sums) = &content.safety else {
        return Ok(());
    };

    let flat = content
        .is_flat()
        .then(|| (layout::base(&base_name(content.base)), sums.base));
    let layers = content
        .layers
        .iter()
        .map(|layer| layout::layer(&layer_name(*layer)));
    let root = storage.layout.root();
    for (file, written) in flat
        .into_iter()
        .chain(layers.zip(sums.layers.iter().copied()))
    {
        if storage.snapshots.is_unverified(&file) {
            let path = root.join(&file);
            let found = storage.sum_file(&path).await.map_err(at(&path))?;
            compare(storage, file, written, found)?;
        }
    }

    let stream = layout::stream(&stream_name(content.stream));
    let path = root.join(&stream);
    let read = path.clone();
    let found = blocking(move || checksum::of_file(&read))
        .await
        .map_err(at(&path))?;

    if storage
        .snapshots
        .is_unverified(&layout::base(&base_name(content.base)))
    {
        let verified = verify_starter_base(storage, content.base).await;
        verified.map_err(at(&storage.layout.base(&base_name(content.base))))?;
    }

    // Each snapshot uses other pages of the same files. So they are compared for each, and its stream counts as
    // unverified until then.
    if found == content.stream_checksum {
        for ((name, pages), written) in used_pages(storage, content)
            .await?
            .into_iter()
            .zip(&sums.memory)
            .filter(|((name, _), _)| !starter_base::has_mark(name))
        {
            let file = layout::base(&name);
            let found = storage
                .sum_pages(&name, pages)
                .await
                .map_err(at(&root.join(&file)))?;
            compare(storage, file, *written, found)?;
        }
    }
    compare(storage, stream, content.stream_checksum, found)
}

/// Compares the base of a starter with the checksum in its id, and records whether it is damaged. Does nothing for other
/// bases.
pub async fn verify_starter_base(storage: &Storage, base: FileId) -> io::Result<()> {
    let Some(written) = starter_base::checksum(base) else {
        return Ok(());
    };

    let name = base_name(base);
    let _hurry = storage.snapshots.hurry();
    let found = storage.sum_file(&storage.layout.base(&name)).await?;
    compare(storage, layout::base(&name), written, found).map_err(io::Error::other)
}

fn compare(
    storage: &Storage,
    file: String,
    written: Checksum,
    found: Checksum,
) -> Result<(), WorkError> {
    failpoint::reached("verify.summed");
    if found == written {
        let kept = storage.snapshots.note_verified(&file);
        failpoint::reached("verify.noted");
        return kept.map_err(at(&storage.snapshots.path));
    }
    let reason = format!(
        "the snapshot's file {file} is damaged: its checksum is {found:08x} and was {written:08x} when it was written"
    );
    storage.snapshots.note_damaged(file, reason);
    Ok(())
}
