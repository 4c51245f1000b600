//! Syncs snapshots to disk, so that they survive a reboot of the host, and verifies them after one. Works on one
//! snapshot at a time, in small pieces, and pauses between pieces while operations are running.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use client::failure::chain;
use qemu::{
    checksum::{self, Checksum, Sparse},
    failpoint, layout,
    write_back::{WriteBack, sync_folder},
};
use raft::state::{Checksums, Content, FileId, NodeId, Safety, SecureSnapshot, SnapshotId, State};
use tokio::time::sleep;

use crate::{
    blocking::blocking,
    storage::{
        Storage,
        names::{base_name, layer_name, stream_name},
    },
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

/// Starts work on a snapshot, unless work on another one is running.
pub fn begin(storage: &Arc<Storage>, state: &Arc<State>, work: Work, snapshot: SnapshotId) {
    let content = state.snapshots.get(&snapshot);
    let Some(content) = content.and_then(|found| found.content.clone()) else {
        return;
    };
    if storage.store.busy.swap(true, Ordering::AcqRel) {
        return;
    }
    let (context, state) = (Arc::clone(storage), Arc::clone(state));
    storage.tasks.spawn(async move {
        let done = async {
            let done = match work {
                Work::Secure => secure(&context, &state, snapshot, &content).await,
                Work::Verify => verify(&context, &content).await,
            };
            let Err(error) = done else { return };
            if context.cluster.state().snapshots.contains_key(&snapshot) {
                tracing::warn!(%snapshot, ?work, error = %chain(&error), "cannot sync or verify a snapshot's files; trying again");
                sleep(RETRY_PAUSE).await;
            } else {
                tracing::debug!(%snapshot, "a snapshot was deleted while its files were being synced or verified");
            }
        };
        tokio::select! {
            () = context.cancel.cancelled() => {}
            () = done => {}
        }
        context.store.busy.store(false, Ordering::Release);
        context.wake.notify_one();
    });
}

async fn secure(
    storage: &Arc<Storage>,
    state: &State,
    snapshot: SnapshotId,
    content: &Content,
) -> Result<(), WorkError> {
    let layout = &storage.layout;
    let known = Known::of(state, storage.cluster.here());
    let base = match known.bases.get(&content.base) {
        Some(known) => *known,
        None => keep(storage, &layout.base(&base_name(content.base))).await?,
    };
    failpoint::reached("secure.base-kept");
    let mut layers = Vec::new();
    for layer in &content.layers {
        layers.push(match known.layers.get(layer) {
            Some(known) => *known,
            None => keep(storage, &layout.layer(&layer_name(*layer))).await?,
        });
        failpoint::reached("secure.layer-kept");
    }
    write_back(storage, &layout.stream(&stream_name(content.stream))).await?;
    failpoint::reached("secure.stream-kept");
    for folder in [layout.bases(), layout.layers(), layout.streams()] {
        let path = folder.clone();
        blocking(move || sync_folder(&path))
            .await
            .map_err(at(&folder))?;
    }
    failpoint::reached("secure.folders-synced");
    let checksums = Checksums {
        base,
        memory: vec![],
        layers,
    };
    storage
        .cluster
        .report(
            SecureSnapshot {
                snapshot,
                node: storage.cluster.here(),
                checksums,
            }
            .into(),
        )
        .await;
    failpoint::reached("secure.told");
    tracing::debug!(%snapshot, "a snapshot is on disk");
    Ok(())
}

/// Checksums of files that are already on this node's disk as parts of other snapshots.
#[derive(Debug, Default)]
struct Known {
    bases: BTreeMap<FileId, Checksum>,
    layers: BTreeMap<FileId, Checksum>,
}

impl Known {
    fn of(state: &State, node: NodeId) -> Self {
        let mut known = Self::default();
        let ours = state
            .snapshots
            .values()
            .filter(|snapshot| snapshot.nodes.contains(&node));
        for content in ours.filter_map(|snapshot| snapshot.content.as_ref()) {
            if let Safety::Disk(sums) = &content.safety {
                known.bases.insert(content.base, sums.base);
                let layers = content.layers.iter().copied();
                known.layers.extend(layers.zip(sums.layers.iter().copied()));
            }
        }
        known
    }
}

/// Syncs a file to disk, and returns its checksum.
async fn keep(storage: &Storage, path: &Path) -> Result<Checksum, WorkError> {
    write_back(storage, path).await?;
    sum(storage, path).await
}

async fn write_back(storage: &Storage, path: &Path) -> Result<(), WorkError> {
    let opened = path.to_owned();
    let mut file = blocking(move || WriteBack::begin(&opened))
        .await
        .map_err(at(path))?;
    loop {
        storage.store.way_is_free().await;
        let done;
        (file, done) = blocking(move || file.step().map(|done| (file, done)))
            .await
            .map_err(at(path))?;
        if done {
            return Ok(());
        }
    }
}

async fn sum(storage: &Storage, path: &Path) -> Result<Checksum, WorkError> {
    let opened = path.to_owned();
    let mut sparse = blocking(move || Sparse::begin(File::open(opened)?))
        .await
        .map_err(at(path))?;
    loop {
        storage.store.way_is_free().await;
        let done;
        (sparse, done) = blocking(move || sparse.step().map(|done| (sparse, done)))
            .await
            .map_err(at(path))?;
        if let Some(sum) = done {
            return Ok(sum);
        }
    }
}

/// Verifies the unverified files of a snapshot. Damaged files are recorded; the next plan then reports the snapshots
/// that contain them.
async fn verify(storage: &Arc<Storage>, content: &Content) -> Result<(), WorkError> {
    let Safety::Disk(sums) = &content.safety else {
        return Ok(());
    };
    let layers = content.layers.iter().copied().map(layer_name);
    let shared = std::iter::once((layout::base(&base_name(content.base)), sums.base)).chain(
        layers
            .map(|layer| layout::layer(&layer))
            .zip(sums.layers.iter().copied()),
    );
    let root = storage.layout.root();
    for (file, written) in shared {
        if storage.store.is_unverified(&file) {
            let found = sum(storage, &root.join(&file)).await?;
            compare(storage, file, written, found)?;
        }
    }
    let stream = layout::stream(&stream_name(content.stream));
    if storage.store.is_unverified(&stream) {
        let path = root.join(&stream);
        let read = path.clone();
        let found = blocking(move || checksum::of_file(&read))
            .await
            .map_err(at(&path))?;
        compare(storage, stream, content.stream_checksum, found)?;
    }
    Ok(())
}

fn compare(
    storage: &Storage,
    file: String,
    written: Checksum,
    found: Checksum,
) -> Result<(), WorkError> {
    failpoint::reached("verify.summed");
    if found == written {
        let kept = storage.store.note_verified(&file);
        failpoint::reached("verify.noted");
        return kept.map_err(at(&storage.store.path));
    }
    let reason = format!(
        "the snapshot's file {file} is damaged: its checksum is {found:08x} and was {written:08x} when it was written"
    );
    storage.store.note_damaged(file, reason);
    Ok(())
}
