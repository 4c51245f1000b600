//! Makes the [shared memory](crate::shared_memory) of a booted machine its first base, and later frees the pages of it
//! that the guest no longer uses.

mod free;

use std::{io, ops::Range, sync::Arc, time::Duration};

use os::failpoint;
use tokio::time::Instant;

use super::draft::large_holes;
use crate::{
    memory::Memory, memory_map::MemoryMap, page_set::PageSet, preload::Library,
    shared_memory::SharedMemory, sparse,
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
    /// Pages over which this agent has mapped the page file. The VM's record may name more: it is saved first.
    pub(super) paged_out: PageSet,
}

impl Default for Freeing {
    fn default() -> Self {
        Self {
            look_at: Instant::now(),
            settled: [0; 2],
            paged_out: PageSet::default(),
        }
    }
}

/// Shared memory that is sealed during the pause.
#[derive(Debug)]
pub(crate) struct Seal {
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
