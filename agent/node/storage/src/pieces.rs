//! Background work on whole files: syncs them to disk, and computes their checksums. The work is done in small pieces,
//! and gives way to operations and to guests between them.

use std::{fs::File, io, ops::Range, path::Path, sync::Arc, time::Duration};

use common::{blocking::blocking, foreground::Shift};
use os::{sizing::Sizing, write_back::WriteBack};
use qemu::{
    bases::Saving,
    checksum::{Checksum, PageSums, Sparse},
    names::BaseName,
    page_set::page_count,
};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::sleep;

use super::Storage;

/// Combining this many page checksums takes less time than waking another thread.
const FEW_SUMS: usize = 1 << 16;

impl Storage {
    /// Syncs a file to disk.
    pub(super) async fn sync_file(&self, path: &Path) -> io::Result<()> {
        let path = path.to_owned();
        self.in_pieces(
            move || WriteBack::begin(&path),
            |file| Ok(file.step()?.then_some(())),
        )
        .await
    }

    /// Syncs a base or a memory layer to disk. Copies it there if it is in shared memory.
    pub(super) async fn sync_memory(&self, name: &BaseName) -> io::Result<()> {
        let bases = self.host.engine.bases.clone();
        let name = name.clone();
        if !bases.is_in_memory(&name) {
            return self.sync_file(&self.layout.base(&name)).await;
        }

        // Many suspensions can need the same base at once. One of them copies it.
        let _only_copier = self.lock_of_base(&name).lock_owned().await;
        if !bases.is_in_memory(&name) {
            return Ok(());
        }
        self.in_pieces(
            move || Saving::begin(&bases, &name),
            |base| Ok(base.step()?.then_some(())),
        )
        .await
    }

    fn lock_of_base(&self, name: &BaseName) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.saving_bases.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(name.clone()).or_default())
    }

    /// Returns the checksum of a disk layer or a flat base.
    pub(super) async fn sum_file(&self, path: &Path) -> io::Result<Checksum> {
        let path = path.to_owned();
        self.in_pieces(move || Sparse::begin(File::open(path)?), Sparse::step)
            .await
    }

    /// Returns the checksum of some pages of a base or a memory layer.
    pub(super) async fn sum_pages(
        &self,
        name: &BaseName,
        pages: Vec<Range<u32>>,
    ) -> io::Result<Checksum> {
        let sums = match self.known_sums.get(name) {
            Some(sums) => sums,
            None => {
                let sums = Arc::new(self.read_sums(name).await?);
                self.known_sums.put(name, Arc::clone(&sums));
                sums
            }
        };

        if page_count(&pages) <= FEW_SUMS {
            return Ok(sums.sum(&pages));
        }
        blocking(move || Ok(sums.sum(&pages))).await
    }

    async fn read_sums(&self, name: &BaseName) -> io::Result<PageSums> {
        let path = self.layout.base(name);
        self.in_pieces(move || SummingPages::begin(&path), SummingPages::step)
            .await
    }

    /// Calls `step` on a blocking thread until it has a result.
    async fn in_pieces<W: Send + 'static, T: Send + 'static>(
        &self,
        begin: impl FnOnce() -> io::Result<W> + Send + 'static,
        step: fn(&mut W) -> io::Result<Option<T>>,
    ) -> io::Result<T> {
        let mut work = blocking(begin).await?;
        let mut shift = Shift::begin();
        loop {
            self.snapshots.wait_for_io_turn(&mut shift).await;

            // The agent has priority over guests. On a small host, it would take most processor time from new forks.
            let yields_to_forks = self.snapshots.yields_to_forks();
            let (result, rest);
            (work, result, rest) = blocking(move || {
                let begun = thread_time();
                let result = step(&mut work)?;
                let rest = (yields_to_forks && qemu::host::is_busy()?).then(|| {
                    thread_time()
                        .saturating_sub(begun)
                        .mul_f64(Sizing::here().rest_factor())
                });
                Ok((work, result, rest))
            })
            .await?;
            match (result, rest) {
                (Some(result), _) => return Ok(result),
                (None, Some(rest)) if !rest.is_zero() => {
                    // This rest replaces the one for operations. Both together would starve the work.
                    sleep(rest).await;
                    shift = Shift::begin();
                }
                (None, _) => {}
            }
        }
    }
}

/// Computes the checksums of a file's pages, a few pieces at a time.
struct SummingPages {
    file: File,
    pieces: std::vec::IntoIter<Range<u32>>,
    sums: PageSums,
}

impl SummingPages {
    fn begin(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        Ok(Self {
            pieces: PageSums::pieces(&file)?.into_iter(),
            file,
            sums: PageSums::default(),
        })
    }

    /// Returns the checksums once all pieces are read.
    fn step(&mut self) -> io::Result<Option<PageSums>> {
        let next: Vec<_> = self.pieces.by_ref().take(4).collect();
        self.sums.add(&self.file, &next)?;
        Ok(next.is_empty().then(|| std::mem::take(&mut self.sums)))
    }
}

/// The processor time that this thread has used.
fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}
