//! Fetches the missing pages of a file from other nodes into a partial file, which gets its final name when it is
//! complete.

use std::{
    fs::{self, File},
    io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use client::failure::chain;
use domain::NodeId;
use os::failpoint;
use parking_lot::Mutex;
use proto::peer::DescribeFileResponse;
use qemu::layout;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use super::{
    errors::{FetchError, FetchFailure, SILENCE},
    file::{Expected, FileName},
    part::Part,
    queue::Queue,
    wanted::{Progress, Readers, Wanted},
};
use crate::{blocking::blocking, helpers::lazy_files::Served, metrics, storage::Storage};

/// How long to retry a file while no data arrives.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum size in bytes of a file that is used before it is complete. Smaller files arrive sooner than they could be
/// shown.
const EARLY: u64 = 1 << 20;
/// Pause after all nodes that have the file have failed.
pub(super) const PAUSE: Duration = Duration::from_millis(250);

/// The download of one file.
pub(super) struct Fetch<'a, S> {
    pub(super) storage: &'a Arc<Storage>,
    pub(super) wanted: &'a Wanted,
    /// Returns the nodes that have the file now, the best first.
    pub(super) sources: S,
    pub(super) progress: &'a Progress,
    /// Start of the download.
    pub(super) begun: Instant,
    /// Time at which data last arrived.
    heard: Mutex<Instant>,
}

/// Fetches a file. When this returns, the file is complete but not necessarily synced to disk.
pub async fn fetch<S: Fn() -> Vec<NodeId>>(
    storage: &Arc<Storage>,
    wanted: &Wanted,
    sources: S,
    progress: &Progress,
) -> Result<(), FetchFailure> {
    let fetch = Fetch {
        storage,
        wanted,
        sources,
        progress,
        begun: Instant::now(),
        heard: Mutex::new(Instant::now()),
    };
    fetch.run().await
}

impl<S: Fn() -> Vec<NodeId>> Fetch<'_, S> {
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
        let layout = &self.storage.layout;
        let path = self.wanted.file.path(layout);
        let (mut part, remote) = self.begin(self.wanted.file.part(layout)).await?;
        failpoint::reached("transfer.described");
        let mut missing = self.missing(&part, remote).await?;
        // Awaited pages are fetched separately, and may still be missing when all others have arrived.
        while !missing.is_empty() {
            let queue = Mutex::new(Queue::of(&missing));
            missing = match &part.served {
                None => {
                    self.all_parts(&part, &queue).await?;
                    vec![]
                }
                Some(served) => {
                    tokio::select! {
                        all = self.all_parts(&part, &queue) => all?,
                        () = self.wanted_parts(&part, served, &queue) => {}
                    }
                    served.lacking()
                }
            };
        }
        failpoint::reached("transfer.parts-here");
        let (file, wanted) = (
            Arc::clone(&part.file),
            (self.wanted.file, self.wanted.expected),
        );
        if let Expected::Pages { stream, .. } = self.wanted.expected {
            // The stream is fetched at the same time, and says which pages to compare.
            drop(
                self.storage
                    .transfers
                    .turn(FileName::Stream(stream))
                    .lock()
                    .await,
            );
        }
        let bases = self.storage.host.engine.bases.clone();
        let whole = blocking(move || wanted.0.is_whole(&file, wanted.1, &bases)).await;
        if !whole.map_err(self.here())? {
            let file = self.wanted.file.relative();
            return Err(FetchFailure::Damaged { file });
        }
        let kept = match self.wanted.readers {
            Readers::Lineage(group) => layout::share(&part.path, group),
            Readers::All => {
                // Images are not verified after a reboot of the host: a file under its final name counts as complete.
                // So it must be synced before it gets the name.
                let file = Arc::clone(&part.file);
                let synced = blocking(move || file.sync_data()).await;
                synced.and_then(|()| layout.share_image(&part.path))
            }
        };
        kept.and_then(|()| fs::rename(&part.path, path))
            .map_err(self.here())?;
        part.kept = true;
        if let Some(served) = part.served.take() {
            served.whole().await;
        }
        failpoint::reached("transfer.file-whole");
        Ok(())
    }

    /// Opens the partial file that an earlier agent left if it is in use, or creates a new one. Shows a new one if it
    /// is to be used early.
    async fn begin(&self, path: PathBuf) -> Result<(Part, Option<RemoteDigests>), FetchFailure> {
        let arriving = &self.storage.transfers.arriving;
        let name = self.wanted.file.shown();
        if let Some(served) = arriving.resume(&name).await {
            match Part::open(path.clone(), false) {
                Ok(mut part) => {
                    self.progress
                        .total
                        .fetch_add(served.size(), Ordering::Relaxed);
                    part.serve(served);
                    self.usable();
                    return Ok((part, None));
                }
                // An earlier agent died before it placed the link to the file, so the file is not in use.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    arriving.give_up(&name).await;
                }
                Err(error) => return Err(self.here()(error)),
            }
        }
        let (size, remote) = self.described().await?;
        let mut part = Part::begin(path, size).map_err(self.here())?;
        self.progress.total.fetch_add(size, Ordering::Relaxed);
        if self.wanted.early.is_some() && size >= EARLY {
            let file = self.wanted.file;
            let group = match self.wanted.readers {
                Readers::Lineage(group) => group,
                Readers::All => self.storage.layout.readers(),
            };
            let names = (file.relative_part(), file.relative());
            let shown = arriving.show(name, (&names.0, &names.1), size, group).await;
            match shown {
                Ok(served) => {
                    part.serve(served);
                    // The process that gets access will read the file soon.
                    self.storage.transfers.quiet.end();
                    failpoint::reached("transfer.shown");
                    self.usable();
                }
                // The file can then be used only when it is complete. `doctor` reports the reason.
                Err(problem) => tracing::warn!(
                    file = file.relative(),
                    %problem,
                    "a file cannot be used before it is complete"
                ),
            }
        }
        Ok((part, remote))
    }

    /// Reports that the file can be used.
    fn usable(&self) {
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
    pub(super) async fn again(
        &self,
        problems: &[(NodeId, FetchError)],
        served: Option<&Served>,
    ) -> Result<(), FetchFailure> {
        let said = problems.iter().map(|(source, error)| {
            let name = self.storage.cluster.state().node_name(*source);
            format!("node {name}: {}", chain(error))
        });
        let heard = *self.heard.lock();
        let is_ours = |(_, error): &(NodeId, FetchError)| matches!(error, FetchError::Here(_));
        if heard.elapsed() > TIMEOUT || problems.iter().any(is_ours) {
            let said: Vec<String> = said.collect();
            if served.is_some() {
                tracing::warn!(
                    file = self.wanted.file.relative(),
                    ?said,
                    "no node provides the rest of a file that is already in use; VMs that read missing pages wait"
                );
                self.note_heard();
                sleep(PAUSE).await;
                return Ok(());
            }
            return Err(FetchFailure::NoSource {
                file: self.wanted.file.relative(),
                problem: match said.is_empty() {
                    true => "no reachable node has it".to_owned(),
                    false => said.join("; "),
                },
            });
        }
        let said: Vec<String> = said.collect();
        tracing::debug!(
            file = self.wanted.file.relative(),
            ?said,
            "trying again to fetch a file"
        );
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

/// The page digests that a node sends, and the local file with which they are compared.
pub(super) struct RemoteDigests {
    pub(super) runs: Streaming<DescribeFileResponse>,
    pub(super) own: Arc<File>,
}
