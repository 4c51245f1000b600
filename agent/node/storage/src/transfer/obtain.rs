//! Brings the files of snapshots to this node, and reports the node as a holder of the snapshots.

use std::{
    future::pending,
    io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use client::failure::chain;
use common::blocking::blocking;
use common::host::admission::Need;
use domain::{Content, FileId, HoldSnapshot, Snapshot, SnapshotId, State, VmId};
use futures::future::try_join_all;
use os::{failpoint, write_back::sync_folder};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    SnapshotPin,
    file::{self, Expected, FileName},
    receive::EARLY,
    wanted::{Readers, Sources, Start, Usable, Wanted},
};
use crate::{Storage, errors::StorageError, files::FileSet, lineages::Reserved, names::base_name};

/// Interval between two checks whether a deleted snapshot is still pinned.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How much of a snapshot must be on this node before [`Storage::obtain`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// All files.
    Whole,
    /// The stream, and access to the other files, whose pages are fetched on demand (lazy restore).
    Usable,
}

/// The download of a snapshot. It has a task of its own, because it can outlive the call that started it.
struct SnapshotDownload {
    storage: Arc<Storage>,
    pin: SnapshotPin,
    stream: FileId,
    files: Vec<(FileName, Expected)>,
    reserved: Reserved,
    /// Collects the files that can be used, if they may be used before they are complete.
    early: Option<Arc<Usable>>,
    /// Cancelled when nothing needs the files any more.
    abandoned: CancellationToken,
}

impl SnapshotDownload {
    /// Fetches the files, and beside them the working set, for which nobody waits.
    async fn run(self, done: oneshot::Sender<Result<(), StorageError>>) {
        let storage = Arc::clone(&self.storage);
        let id = self.pin.id;
        let stream = self.stream;
        let early = self.early.clone();
        let count = self.files.len();

        let ahead = async {
            let has_set = storage.fetch_working_set(id, stream).await;
            if let Some(usable) = early {
                usable.until(count).await;
                // The parent's node writes the set of a fork's snapshot while this node fetches the stream.
                if !has_set {
                    storage.fetch_working_set(id, stream).await;
                }
                storage.predict_reads(stream).await;
            }
            pending().await
        };
        tokio::select! {
            () = self.fetch_and_hold(done) => {}
            () = ahead => {}
        }
    }

    /// Fetches the files and sends the result to `done`. Then makes this node a holder, or gives the files up.
    async fn fetch_and_hold(self, done: oneshot::Sender<Result<(), StorageError>>) {
        let storage = self.storage;
        let id = self.pin.id;
        let begun = Instant::now();

        let fetching = storage.ensure_files(
            self.files.clone(),
            &self.reserved,
            Sources::HoldersOfSnapshot(id),
            &self.pin,
            self.early,
        );
        let fetched = tokio::select! {
            fetched = fetching => fetched,
            () = storage.cancel.cancelled() => return,
            () = self.abandoned.cancelled() => Err(StorageError::NotNeeded),
            () = storage.until_gone(id) => Err(StorageError::SnapshotGone),
        };
        let problem = fetched.as_ref().err().map(|error| chain(error));
        // The caller may have stopped waiting, because the files became usable early.
        let _unheard = done.send(fetched);

        if let Some(problem) = problem {
            drop(self.pin);
            storage.until_unpinned(id).await;
            storage.give_up(&self.files, &problem).await;
            return;
        }

        failpoint::reached("transfer.snapshot-here");
        tracing::info!(
            snapshot = %id,
            bytes = self.pin.progress.moved.load(Ordering::Relaxed),
            ms = begun.elapsed().as_millis(),
            "a snapshot was fetched"
        );
        tokio::select! {
            () = storage.cancel.cancelled() => {}
            () = storage.hold(self.pin, self.files, self.reserved) => {}
        }
    }
}

impl Storage {
    /// Fetches the missing files of a snapshot, and returns when the snapshot can be used. The files stay on this node
    /// while the result is held. Meanwhile, a task syncs them to disk and reports them to the cluster. With
    /// [`Until::Usable`], the download continues only while the result is held, or after
    /// [`SnapshotPin::keep_downloading`]. Returns `None` if the node already holds the snapshot.
    pub async fn obtain(
        self: &Arc<Self>,
        id: SnapshotId,
        content: &Content,
        until: Until,
    ) -> Result<Option<SnapshotPin>, StorageError> {
        let state = self.cluster.state();
        let snapshot = state.snapshots.get(&id);
        if snapshot.is_some_and(|snapshot| snapshot.nodes.contains(&self.cluster.here())) {
            return Ok(self.snapshots.check_usable(id, content).map(|()| None)?);
        }

        let files = FileSet::of_content(content);
        let mut pin = SnapshotPin::new(self, id, &files).await;
        let lineage = snapshot.ok_or(StorageError::SnapshotGone)?.lineage;
        let reserved = self.reserve_lineage(&state, lineage)?;
        let missing_bytes = self.missing_memory(content);
        self.admit(Need {
            memory: 0,
            disk: missing_bytes,
        })
        .await?;

        if until == Until::Usable && missing_bytes - content.stream_bytes >= EARLY {
            pin.hold = Some(self.transfers.quiet.hold());

            // The page server starts while the first requests are on their way.
            let storage = Arc::clone(self);
            self.tasks
                .spawn(async move { storage.transfers.arriving.start_ahead().await });
        }

        let usable = Arc::<Usable>::default();
        let download = SnapshotDownload {
            storage: Arc::clone(self),
            pin: SnapshotPin::announce(self, id, &files),
            stream: content.stream,
            files: file::of_snapshot(content),
            reserved,
            early: (until == Until::Usable).then(|| Arc::clone(&usable)),
            abandoned: CancellationToken::new(),
        };
        let count = download.files.len();
        debug_assert!(
            download
                .files
                .iter()
                .any(|(file, _)| *file == FileName::Stream(content.stream)),
            "no guest can start without the stream, so it counts among the files that must be usable"
        );
        pin.download = Some(download.abandoned.clone().drop_guard());
        let (done, outcome) = oneshot::channel();
        self.tasks.spawn(download.run(done));

        let whole = async { outcome.await.unwrap_or(Err(StorageError::AgentEnds)) };
        match until {
            Until::Whole => whole.await?,
            Until::Usable => tokio::select! {
                biased;
                fetched = whole => fetched?,
                () = usable.until(count) => {}
            },
        }
        Ok(Some(pin))
    }

    /// Fetches the missing disk layers of a snapshot, without its memory. The layers and their group stay while the
    /// result is held. This node does not become a holder of the snapshot.
    pub async fn borrow_layers(
        self: &Arc<Self>,
        snapshot: &Snapshot,
        content: &Content,
    ) -> Result<(SnapshotPin, Reserved), StorageError> {
        let pin = SnapshotPin::new(self, snapshot.id, &FileSet::of_layers(&content.layers)).await;
        let reserved = self.reserve_lineage(&self.cluster.state(), snapshot.lineage)?;

        let mut layers = file::of_snapshot(content);
        layers.retain(|(file, _)| matches!(file, FileName::DiskLayer(_)));
        let sources = Sources::HoldersOfSnapshot(snapshot.id);
        tokio::select! {
            fetched = self.ensure_files(layers, &reserved, sources, &pin, None) => fetched?,
            () = self.until_gone(snapshot.id) => return Err(StorageError::SnapshotGone),
        }
        Ok((pin, reserved))
    }

    /// Protects the files of a snapshot that is about to be imported, and reserves a group for its lineage.
    pub async fn expect_import(
        self: &Arc<Self>,
        id: SnapshotId,
        lineage: VmId,
        content: &Content,
    ) -> Result<(SnapshotPin, Reserved), StorageError> {
        let pin = self.pin_snapshot(id, content).await;
        Ok((pin, self.reserve_lineage(&self.cluster.state(), lineage)?))
    }

    /// Keeps what this node has of a snapshot's files, even if it evicts the snapshot.
    pub async fn pin_snapshot(self: &Arc<Self>, id: SnapshotId, content: &Content) -> SnapshotPin {
        SnapshotPin::new(self, id, &FileSet::of_content(content)).await
    }

    /// If a snapshot was deleted, waits until no operation pins its files. Pinned files are not given up, and nobody
    /// would fetch them again.
    async fn until_unpinned(&self, id: SnapshotId) {
        while !self.cluster.state().snapshots.contains_key(&id)
            && self.transfers.snapshots().contains_key(&id)
            && !self.cancel.is_cancelled()
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fetches the missing files of a lineage.
    pub(super) async fn ensure_files(
        self: &Arc<Self>,
        files: Vec<(FileName, Expected)>,
        reserved: &Reserved,
        sources: Sources,
        pin: &SnapshotPin,
        early: Option<Arc<Usable>>,
    ) -> Result<(), StorageError> {
        let all = files.into_iter().map(|(file, expected)| {
            let group = if file.is_starter_base() {
                None
            } else {
                reserved.group()
            };
            let wanted = Wanted {
                file,
                expected,
                readers: Readers::Lineage(group),
                sources,
                // The VM cannot start without the stream.
                urgent: early.is_some() && matches!(file, FileName::Stream(_)),
                start: Start::Now,
                early: match file {
                    // The stream is read completely before the VM starts, so early access does not help.
                    FileName::Stream(_) => None,
                    _ => early.clone(),
                },
            };
            let early = early.clone();
            async move {
                self.ensure_file(&wanted, &pin.progress).await?;
                if let Some(usable) = early {
                    usable.add(file);
                }
                Ok(())
            }
        });
        try_join_all(all).await.map(drop)
    }

    /// Fetches a snapshot in the background, unless that is already in progress.
    pub fn begin_obtaining(self: &Arc<Self>, id: SnapshotId) {
        let state = self.cluster.state();
        let content = state
            .snapshots
            .get(&id)
            .and_then(|found| found.content.clone());
        let Some(content) = content else {
            return;
        };
        if self.transfers.snapshots().contains_key(&id) {
            return;
        }

        // Register the snapshot at once, so that no second download starts.
        let pin = SnapshotPin::announce(self, id, &FileSet::of_content(&content));
        let storage = Arc::clone(self);
        self.tasks.spawn(async move {
            let _pin = pin;
            tokio::select! {
                () = storage.cancel.cancelled() => {}
                obtained = storage.obtain(id, &content, Until::Whole) => if let Err(error) = obtained {
                    tracing::warn!(snapshot = %id, error = %chain(&error), "cannot fetch a snapshot; trying again");
                    sleep(Duration::from_secs(1)).await;
                }
            }
        });
    }

    /// Syncs the fetched files of a snapshot to disk, and reports that this node holds the snapshot.
    async fn hold(
        self: &Arc<Self>,
        pin: SnapshotPin,
        files: Vec<(FileName, Expected)>,
        _lineage: Reserved,
    ) {
        let is_requested_copy = self
            .cluster
            .state()
            .snapshots
            .get(&pin.id)
            .is_some_and(|snapshot| snapshot.copies.contains(&self.cluster.here()));
        let _hurry = is_requested_copy.then(|| self.snapshots.hurry());

        for (file, _) in files {
            if let Err(error) = self.to_disk(file).await {
                tracing::warn!(
                    snapshot = %pin.id,
                    %error,
                    "cannot sync a fetched snapshot to disk; it is not kept here"
                );
                return;
            }
        }
        self.snapshots.note_synced(pin.id);
        failpoint::reached("transfer.on-disk");

        let report = HoldSnapshot {
            snapshot: pin.id,
            node: self.cluster.here(),
        };
        self.cluster.report(report.into()).await;
        failpoint::reached("transfer.told");
    }

    /// Syncs a fetched file to disk. Pauses while operations are running.
    async fn to_disk(&self, file: FileName) -> io::Result<()> {
        let path = file.path(&self.layout);
        let folder = path.parent().map(PathBuf::from);
        match file {
            FileName::Base(id) => self.sync_memory(&base_name(id)).await?,
            _ => self.sync_file(&path).await?,
        }
        match folder {
            Some(folder) => blocking(move || sync_folder(&folder)).await,
            None => Ok(()),
        }
    }

    /// Bytes of a snapshot's memory and stream in files that this node does not have.
    pub(super) fn missing_memory(&self, content: &Content) -> u64 {
        let missing = content
            .memory()
            .filter(|used| !FileName::Base(used.file).path(&self.layout).exists());
        missing.map(|used| used.bytes).sum::<u64>() + content.stream_bytes
    }

    /// Reserves the group id of a lineage on this host.
    pub fn reserve_lineage(&self, state: &State, lineage: VmId) -> Result<Reserved, StorageError> {
        let layout = &self.layout;
        let contents = state
            .snapshots
            .values()
            .filter(|snapshot| snapshot.lineage == lineage)
            .filter_map(|snapshot| snapshot.content.as_ref());
        let vms: Vec<_> = state
            .vms
            .of(self.cluster.here())
            .filter(|vm| vm.lineage == lineage)
            .collect();
        let disks = vms.iter().flat_map(|vm| vm.disk.iter().flatten().copied());
        let mut files = contents
            .flat_map(file::of_snapshot)
            .map(|(file, _)| file)
            .chain(disks.map(FileName::DiskLayer))
            .map(|file| file.path(layout));
        let reserved =
            self.users
                .reserve_lineage(lineage, &mut files, &mut vms.iter().map(|vm| vm.id));
        Ok(reserved?)
    }
}
