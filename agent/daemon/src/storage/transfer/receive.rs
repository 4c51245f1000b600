//! Fetches the missing pages of a file from other nodes into a partial file, which gets its final name when it is
//! complete.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use client::failure::chain;
use domain::NodeId;
use os::failpoint;
use parking_lot::Mutex;
use proto::peer::DescribeFileRequest;
use qemu::layout;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use super::{
    errors::{FetchError, FetchFailure, SILENCE},
    file::{Expected, FileName},
    part::Part,
    queue::Queue,
    wanted::{Progress, Readers, Sources, Wanted},
};
use crate::{
    blocking::blocking,
    helpers::lazy_files::Served,
    metrics,
    storage::{Storage, seal},
};

/// How long to retry a file while no data arrives.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum size in bytes of a file that is used before it is complete. Smaller files arrive sooner than they could be
/// shown.
const EARLY: u64 = 1 << 20;
/// Pause after all nodes that have the file have failed.
pub(super) const PAUSE: Duration = Duration::from_millis(250);

/// The download of one file.
pub(super) struct Fetch<'a> {
    pub(super) storage: &'a Arc<Storage>,
    pub(super) wanted: &'a Wanted,
    pub(super) progress: &'a Progress,
    /// Start of the download.
    pub(super) begun: Instant,
    /// Time at which data last arrived.
    heard: Mutex<Instant>,
}

/// Fetches a file. When this returns, the file is complete but not necessarily synced to disk.
pub async fn fetch(
    storage: &Arc<Storage>,
    wanted: &Wanted,
    progress: &Progress,
) -> Result<(), FetchFailure> {
    let fetch = Fetch {
        storage,
        wanted,
        progress,
        begun: Instant::now(),
        heard: Mutex::new(Instant::now()),
    };
    fetch.run().await
}

impl Fetch<'_> {
    /// The other nodes that have the file now, online nodes first.
    pub(super) fn sources(&self) -> Vec<NodeId> {
        let cluster = &self.storage.cluster;
        let state = cluster.state();
        let holders = match self.wanted.sources {
            Sources::Node(node) => return vec![node],
            Sources::HoldersOfSnapshot(id) => state
                .snapshots
                .get(&id)
                .map(|found| found.nodes.clone())
                .unwrap_or_default(),
            Sources::HoldersOfBlob(sha256) => state.holders_of_blob(&sha256),
        };

        let online = cluster.heartbeats.online().unwrap_or_default();
        let mut nodes: Vec<NodeId> = holders.into_iter().collect();
        nodes.retain(|node| *node != cluster.here());
        nodes.sort_by_key(|node| !online.contains(node));
        nodes
    }

    /// Describes an error of the local file.
    pub(super) fn here(&self) -> impl Fn(io::Error) -> FetchFailure {
        let file = self.wanted.file.relative();
        move |source| FetchFailure::Here {
            file: file.clone(),
            source,
        }
    }

    /// Fetches the file, verifies it, and gives it its final name.
    async fn run(&self) -> Result<(), FetchFailure> {
        let path = self.wanted.file.part(&self.storage.layout);
        let resumed = self.resume(&path).await.map_err(self.here())?;
        let mut part = match resumed {
            Some(part) => part,
            None => self.create(path).await?,
        };
        failpoint::reached("transfer.described");

        self.fill(&part).await?;
        failpoint::reached("transfer.parts-here");

        self.verify(&part).await?;
        self.install(&mut part).await.map_err(self.here())?;
        failpoint::reached("transfer.file-whole");
        Ok(())
    }

    /// Opens the partial file that an earlier agent left, if it is in use.
    async fn resume(&self, path: &Path) -> io::Result<Option<Part>> {
        let arriving = &self.storage.transfers.arriving;
        let name = self.wanted.file.shown();
        let Some(served) = arriving.resume(&name).await else {
            return Ok(None);
        };

        let mut part = match Part::open(path.to_owned(), false) {
            // An earlier agent died before it placed the link to the file, so the file is not in use.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                arriving.give_up(&name).await;
                return Ok(None);
            }
            opened => opened?,
        };
        self.progress
            .total
            .fetch_add(served.size(), Ordering::Relaxed);
        part.serve(served);
        self.mark_usable();
        Ok(Some(part))
    }

    /// Creates the partial file, and shows it if it is to be used early.
    async fn create(&self, path: PathBuf) -> Result<Part, FetchFailure> {
        let size = self.size().await?;
        let mut part = Part::begin(path, size).map_err(self.here())?;
        self.progress.total.fetch_add(size, Ordering::Relaxed);
        if self.wanted.early.is_some() && size >= EARLY {
            self.show(&mut part, size).await;
        }
        Ok(part)
    }

    /// Asks the sources for the size of the file, until one answers.
    async fn size(&self) -> Result<u64, FetchFailure> {
        loop {
            let mut problems = Vec::new();
            for source in self.sources() {
                match self.size_at(source).await {
                    Ok(size) => return Ok(size),
                    Err(error) => problems.push((source, error)),
                }
            }
            self.pause_or_fail(&problems, None).await?;
        }
    }

    async fn size_at(&self, source: NodeId) -> Result<u64, FetchError> {
        let request = DescribeFileRequest {
            file: Some(self.wanted.file.message()),
            digests: false,
        };
        let mut client = self.storage.cluster.peers.file_client(source)?;
        let answer = timeout(SILENCE, client.describe_file(request)).await;
        let mut messages = answer.map_err(|_| FetchError::Silent)??.into_inner();
        Ok(next(&mut messages).await?.size)
    }

    /// Makes the partial file usable through the page server.
    async fn show(&self, part: &mut Part, size: u64) {
        let transfers = &self.storage.transfers;
        let file = self.wanted.file;
        let group = match self.wanted.readers {
            Readers::Lineage(group) => group,
            Readers::All => self.storage.layout.readers(),
        };
        let part_path = file.relative_part();
        let path = file.relative();

        let shown = transfers
            .arriving
            .show(file.shown(), (&part_path, &path), size, group);
        match shown.await {
            Ok(served) => {
                part.serve(served);
                // The process that gets access will read the file soon.
                transfers.quiet.end();
                failpoint::reached("transfer.shown");
                self.mark_usable();
            }
            // The file can then be used only when it is complete. `doctor` reports the reason.
            Err(problem) => {
                tracing::warn!(file = path, %problem, "a file cannot be used before it is complete");
            }
        }
    }

    /// Fetches all that the partial file lacks.
    async fn fill(&self, part: &Part) -> Result<(), FetchFailure> {
        let size = part.file.metadata().map_err(self.here())?.len();
        let Some(served) = &part.served else {
            let whole = 0..size;
            return self.all_parts(part, &Mutex::new(Queue::of(&[whole]))).await;
        };

        let mut missing = served.lacking();
        let missing_bytes: u64 = missing.iter().map(|range| range.end - range.start).sum();
        self.progress
            .done
            .fetch_add(size - missing_bytes, Ordering::Relaxed);

        // Awaited pages are fetched separately, and may still be missing when all others have arrived.
        while !missing.is_empty() {
            let queue = Mutex::new(Queue::of(&missing));
            tokio::select! {
                fetched = self.all_parts(part, &queue) => fetched?,
                () = self.wanted_parts(part, served, &queue) => {}
            }
            missing = served.lacking();
        }
        Ok(())
    }

    /// Compares the complete file with its checksum.
    async fn verify(&self, part: &Part) -> Result<(), FetchFailure> {
        let name = self.wanted.file;
        let expected = self.wanted.expected;
        if let Expected::Pages { stream, .. } = expected {
            // The stream is fetched at the same time, and says which pages to compare.
            let turn = self.storage.transfers.turn(FileName::Stream(stream));
            drop(turn.lock().await);
        }

        let file = Arc::clone(&part.file);
        let bases = self.storage.host.engine.bases.clone();
        let is_whole = blocking(move || name.is_whole(&file, expected, &bases)).await;
        if !is_whole.map_err(self.here())? {
            let file = name.relative();
            return Err(FetchFailure::Damaged { file });
        }
        Ok(())
    }

    /// Gives the verified file its readers and its final name.
    async fn install(&self, part: &mut Part) -> io::Result<()> {
        let layout = &self.storage.layout;
        match self.wanted.readers {
            Readers::Lineage(group) => layout::share(&part.path, group)?,
            Readers::All => {
                // Images are not verified after a reboot of the host: a file under its final name counts as complete.
                // So it must be synced before it gets the name.
                let file = Arc::clone(&part.file);
                seal::seal(&file)?;
                blocking(move || file.sync_data()).await?;
                layout.share_image(&part.path)?;
            }
        }

        fs::rename(&part.path, self.wanted.file.path(layout))?;
        part.kept = true;
        if let Some(served) = part.served.take() {
            served.whole().await;
        }
        Ok(())
    }

    /// Reports that the file can be used.
    fn mark_usable(&self) {
        if let Some(usable) = &self.wanted.early {
            usable.add(self.wanted.file);
        }
    }

    /// Records that data has arrived now.
    pub(super) fn note_heard(&self) {
        *self.heard.lock() = Instant::now();
    }

    /// Waits before all nodes are asked again. Returns an error if no data has arrived for too long. A file that is
    /// already in use is retried forever, because guests wait for its pages.
    pub(super) async fn pause_or_fail(
        &self,
        problems: &[(NodeId, FetchError)],
        served: Option<&Served>,
    ) -> Result<(), FetchFailure> {
        let file = self.wanted.file.relative();
        let mut answers = Vec::new();
        for (source, error) in problems {
            let name = self.storage.cluster.state().node_name(*source);
            answers.push(format!("node {name}: {}", chain(error)));
        }
        let has_timed_out = self.heard.lock().elapsed() > TIMEOUT;
        let has_failed_here = problems
            .iter()
            .any(|(_, error)| matches!(error, FetchError::Here(_)));

        if !has_timed_out && !has_failed_here {
            tracing::debug!(file, said = ?answers, "trying again to fetch a file");
        } else if served.is_some() {
            tracing::warn!(
                file,
                said = ?answers,
                "no node provides the rest of a file that is already in use; VMs that read missing pages wait"
            );
            self.note_heard();
        } else {
            let problem = if answers.is_empty() {
                "no reachable node has it".to_owned()
            } else {
                answers.join("; ")
            };
            return Err(FetchFailure::NoSource { file, problem });
        }

        sleep(PAUSE).await;
        Ok(())
    }

    /// Counts received bytes.
    pub(super) fn note_moved(&self, bytes: usize) {
        metrics::fetched(bytes);
        self.progress
            .moved
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// Returns the next message of an answer. The end of the answer is an error.
pub(super) async fn next<T>(stream: &mut Streaming<T>) -> Result<T, FetchError> {
    let message = timeout(SILENCE, stream.message()).await;
    let message = message.map_err(|_| FetchError::Silent)??;
    message.ok_or(FetchError::Cut)
}
