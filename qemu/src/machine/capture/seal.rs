//! Makes the [shared memory](crate::shared_memory) of a booted machine its first base, and later frees the pages of it
//! that the guest no longer uses.

use std::{io, ops::Range, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{CaptureError, blocking, draft::large_holes, lock, memory, write};
use crate::{
    failpoint, host,
    machine::Machine,
    memory::Memory,
    memory_map::MemoryMap,
    names::BaseName,
    page_set::{PageSet, page_count},
    preload::Library,
    shared_memory::SharedMemory,
    sparse,
    sys::PAGE,
};

/// Pages of sealed memory are freed when there are this many, and at least a sixteenth of it: 32 MiB. Later forks then
/// share their pages with each other, but no longer with this VM.
const WORTH_FREEING: usize = 8192;

/// Time between two looks for such pages.
const FREEING_INTERVAL: Duration = Duration::from_secs(20);

/// When to search a machine's sealed memory for unused pages.
#[derive(Debug)]
pub(crate) struct Freeing {
    pub(crate) look_at: Instant,
    /// The process's private and freed pages at the last search that left nothing to do. A search takes 10 ms per GiB in
    /// use, so the next one waits until they have changed.
    settled: [usize; 2],
}

impl Default for Freeing {
    fn default() -> Self {
        Self {
            look_at: Instant::now(),
            settled: [0; 2],
        }
    }
}

/// Shared memory that is sealed during the pause.
#[derive(Debug)]
pub(super) struct Seal {
    memory: Arc<SharedMemory>,
    library: Library,
    map: MemoryMap,
    /// The holes before the pause. Only they are examined again, which is fast for any amount of memory in use.
    holes: Vec<Range<u32>>,
}

impl Seal {
    /// Seals the memory, and returns its map. The guest must be paused.
    pub(super) fn complete(mut self, guest: &mut Memory) -> io::Result<MemoryMap> {
        let mut holes = Vec::new();
        for hole in self.holes {
            holes.extend(sparse::holes(&self.memory, hole)?);
        }
        let holes = large_holes(holes);
        guest.is_mapped_again();
        self.library.seal(&self.memory.reader()?, &holes)?;
        failpoint::reached("capture.sealed");
        self.map.zero(&holes);
        Ok(self.map)
    }
}

impl Machine {
    /// Makes the shared memory the base `name`. Returns its map, and what is left to do in the pause. Nothing is left if
    /// an earlier capture sealed the memory and then failed.
    pub(super) async fn begin_seal(
        &mut self,
        name: &BaseName,
    ) -> Result<(MemoryMap, Option<Seal>), CaptureError> {
        let shared = self.open_shared_memory()?;
        self.engine
            .bases
            .keep(name, &shared)
            .map_err(write("base"))?;
        failpoint::write("capture.base-kept").map_err(write("base"))?;
        let (library, pages) = (self.library(), self.record.memory_pages());
        let mut map = MemoryMap::of_base(name.clone(), pages);
        blocking(move || {
            let cannot = || memory("examine the guest's shared memory");
            let is_shared = library.status().map_err(cannot())?.is_shared;
            let holes = large_holes(sparse::holes(&shared, 0..pages).map_err(cannot())?);
            if !is_shared {
                map.zero(&holes);
                return Ok((map, None));
            }
            Ok((
                map.clone(),
                Some(Seal {
                    memory: shared,
                    library,
                    map,
                    holes,
                }),
            ))
        })
        .await
    }

    /// Returns pages of the sealed memory to the host that the guest has overwritten or freed, if there are many.
    pub async fn free_sealed_pages(&mut self) -> Result<(), CaptureError> {
        self.freeing.look_at = Instant::now() + FREEING_INTERVAL;
        let base = self.record.sealed_as.clone();
        let Some(base) = base.filter(|base| !self.engine.bases.is_in_memory(base)) else {
            return Ok(());
        };
        self.open_memory().await?;
        let (shared, guest) = (self.open_shared_memory()?, self.memory_ref()?);
        let (library, bases, pages) = (
            self.library(),
            self.engine.bases.clone(),
            self.record.memory_pages(),
        );
        let (pid, settled) = (self.process.id().pid, self.freeing.settled);
        let free = move || {
            let freed = library.status()?.freed();
            let now = [host::own_memory(pid)? as usize / PAGE, page_count(&freed)];
            if now[0].abs_diff(settled[0]) + now[1].abs_diff(settled[1]) < WORTH_FREEING / 4 {
                return Ok(settled);
            }
            let data = sparse::data(&shared, 0..pages)?;
            let unused =
                PageSet::of(&[lock(&guest).resident_pages()?, freed].concat()).within(&data);
            let is_worth = page_count(&unused) >= WORTH_FREEING.max(page_count(&data) / 16);
            let must_wait = is_worth && !bases.free_shared(&base, &shared, &unused)?;
            Ok(if must_wait { settled } else { now })
        };
        self.freeing.settled =
            blocking(move || free().map_err(memory("free pages of the guest's shared memory")))
                .await?;
        Ok(())
    }

    fn open_shared_memory(&mut self) -> Result<Arc<SharedMemory>, CaptureError> {
        if let Some(shared) = &self.shared_memory {
            return Ok(Arc::clone(shared));
        }
        let opened = SharedMemory::of(&self.process, self.record.hardware.memory_bytes);
        let opened = opened.map_err(memory("open the guest's shared memory"))?;
        Ok(Arc::clone(self.shared_memory.insert(Arc::new(opened))))
    }
}
