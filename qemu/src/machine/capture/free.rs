//! Frees the pages of a machine's sealed memory that nothing needs.

use std::{io, ops::Range, sync::Arc, time::Duration};

use os::PAGE;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    errors::{CaptureError, memory},
    guest_memory::GuestMemory,
    tasks::blocking,
};
use crate::{
    bases::Bases,
    host,
    machine::instance::Instance,
    memory::Memory,
    names::BaseName,
    page_set::{PageSet, page_count},
    preload::Library,
    shared_memory::SharedMemory,
    sparse,
};

/// Pages of sealed memory are freed when there are this many, and at least a sixteenth of it: 32 MiB. Later forks then
/// share their pages with each other, but no longer with this VM.
const WORTH_FREEING: usize = 8192;
/// Time between two looks for such pages.
const FREEING_INTERVAL: Duration = Duration::from_secs(20);

/// When to search a machine's sealed memory for unused pages.
#[derive(Debug)]
pub(super) struct Freeing {
    pub check_at: Instant,
    /// The counts at the last search that left nothing to do. A search takes 10 ms per GiB in use, so the next one
    /// waits until they have changed.
    settled: PageCounts,
    /// Pages over which this agent has mapped the page file. The VM's record may name more: it is saved first.
    pub paged_out: PageSet,
    /// Pages over which this agent has mapped a memory layer.
    pub shared: PageSet,
}

/// Numbers of a process's pages.
#[derive(Debug, Default, Clone, Copy)]
struct PageCounts {
    private: usize,
    freed: usize,
}

impl Default for Freeing {
    fn default() -> Self {
        Self {
            check_at: Instant::now(),
            settled: PageCounts::default(),
            paged_out: PageSet::default(),
            shared: PageSet::default(),
        }
    }
}

impl Freeing {
    /// Pages over which this agent has mapped any file. The runs may overlap.
    pub fn replaced(&self) -> Vec<Range<u32>> {
        [self.paged_out.runs(), self.shared.runs()].concat()
    }

    /// Frees unused pages if the base has its copy on disk, and sets the time of the next check.
    pub async fn run(
        &mut self,
        vm: &Instance,
        guest: &mut GuestMemory,
    ) -> Result<(), CaptureError> {
        self.check_at = Instant::now() + FREEING_INTERVAL;
        let base = vm.record.sealed_as.clone();
        let Some(base) = base.filter(|base| !vm.engine.bases.is_in_memory(base)) else {
            return Ok(());
        };

        let search = Search {
            guest: guest.open(vm).await?,
            shared: guest.open_shared(vm)?,
            library: vm.library(),
            bases: vm.engine.bases.clone(),
            base,
            pages: vm.record.memory_pages(),
            pid: vm.pid(),
            replaced: self.replaced(),
        };
        let settled = self.settled;
        self.settled = blocking(move || {
            search
                .free_unused(settled)
                .map_err(memory("free pages of the guest's shared memory"))
        })
        .await?;
        Ok(())
    }
}

/// One search for unused pages, on a blocking thread.
struct Search {
    guest: Arc<Mutex<Memory>>,
    shared: Arc<SharedMemory>,
    library: Library,
    bases: Bases,
    base: BaseName,
    pages: u32,
    pid: u32,
    replaced: Vec<Range<u32>>,
}

impl Search {
    /// Returns the new value of [`Freeing::settled`].
    fn free_unused(self, settled: PageCounts) -> io::Result<PageCounts> {
        let freed = [self.library.status()?.freed(), self.replaced].concat();
        let now = PageCounts {
            private: host::own_memory(self.pid)? as usize / PAGE,
            freed: page_count(&freed),
        };
        let change = now.private.abs_diff(settled.private) + now.freed.abs_diff(settled.freed);
        if change < WORTH_FREEING / 4 {
            return Ok(settled);
        }

        let data = sparse::data(&self.shared, 0..self.pages)?;
        let overwritten = self.guest.lock().resident_pages()?;
        let unused = PageSet::of(&[overwritten, freed].concat()).within(&data);

        let is_worth = page_count(&unused) >= WORTH_FREEING.max(page_count(&data) / 16);
        let must_wait = is_worth && !self.bases.free_shared(&self.base, &self.shared, &unused)?;
        Ok(if must_wait { settled } else { now })
    }
}
