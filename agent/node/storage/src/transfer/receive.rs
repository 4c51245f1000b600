//! Fetches the missing pages of a file from other nodes or the bucket into a partial file, which gets its final name
//! when it is complete.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use common::blocking::blocking;
use domain::NodeId;
use os::{failpoint, write_back::sync_folder};
use parking_lot::Mutex;
use qemu::layout;
use tokio::time::Instant;

use super::{
    errors::FetchFailure,
    file::{Expected, FileName},
    part::Part,
    relay,
    source::Source,
    stored::StoredFile,
    wanted::{Progress, Readers, Wanted},
};
use crate::{Storage, stamp};

/// Minimum size in bytes of a file that is used before it is complete. Smaller files arrive sooner than they could be
/// shown.
pub(super) const EARLY: u64 = 1 << 20;
/// Pause after all sources have failed.
pub(super) const PAUSE: Duration = Duration::from_millis(250);

/// The download of one file.
pub(super) struct Fetch<'a> {
    pub(super) storage: &'a Arc<Storage>,
    pub(super) wanted: &'a Wanted,
    pub(super) progress: &'a Progress,
    /// The node that [passes the file on](relay) to this one.
    pub(super) upstream: Option<NodeId>,
    /// Start of the download.
    pub(super) begun: Instant,
    /// Time at which data last arrived.
    pub(super) heard: Mutex<Option<Instant>>,
    /// The sources whose last request has failed.
    pub(super) failed: Mutex<BTreeSet<Source>>,
    /// The file's index in the bucket, once it was read.
    pub(super) stored: Mutex<Option<Arc<StoredFile>>>,
    pub(super) reading_index: tokio::sync::Mutex<()>,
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
        upstream: relay::upstream(&storage.cluster, wanted),
        begun: Instant::now(),
        heard: Mutex::default(),
        failed: Mutex::default(),
        stored: Mutex::default(),
        reading_index: tokio::sync::Mutex::default(),
    };
    fetch.run().await
}

impl Fetch<'_> {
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

        let relays = &self.storage.transfers.relays;
        let _offer = relays.offer(
            self.wanted.file,
            Arc::clone(&part.file),
            part.arrived.subscribe(),
        );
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
            for source in self.complete_sources() {
                match self.size_at(source).await {
                    Ok(size) => return Ok(size),
                    Err(error) => problems.push((source, error)),
                }
            }
            self.pause_or_fail(&problems, None).await?;
        }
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
                self.note_wait();
                failpoint::reached("transfer.shown");
                self.mark_usable();
            }
            // The file can then be used only when it is complete. `doctor` reports the reason.
            Err(problem) => {
                tracing::warn!(file = path, %problem, "a file cannot be used before it is complete");
            }
        }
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
            Readers::Lineage(group) => {
                // A fork boots from its disk after a reboot of the host, and nothing verifies the layers then.
                if let FileName::DiskLayer(_) = self.wanted.file {
                    let file = Arc::clone(&part.file);
                    blocking(move || file.sync_data()).await?;
                }
                layout::share(&part.path, group)?;
            }
            Readers::All => {
                // Images are not verified after a reboot of the host: a file under its final name counts as complete.
                // So it must be synced before it gets the name.
                let file = Arc::clone(&part.file);
                stamp::stamp(&file)?;
                blocking(move || file.sync_data()).await?;
                layout.share_image(&part.path)?;
            }
        }

        fs::rename(&part.path, self.wanted.file.path(layout))?;
        part.kept = true;
        if let FileName::DiskLayer(_) = self.wanted.file {
            let layers = layout.layers();
            blocking(move || sync_folder(&layers)).await?;
        }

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
        *self.heard.lock() = Some(Instant::now());
    }
}
