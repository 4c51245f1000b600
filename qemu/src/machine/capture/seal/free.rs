//! Frees the pages of a machine's sealed memory that nothing needs.

use std::{ops::Range, sync::Arc};

use os::{PAGE, failpoint};
use tokio::time::Instant;
use ulid::Ulid;

use super::{FREEING_INTERVAL, Seal, WORTH_FREEING};
use crate::{
    host,
    machine::{
        Machine,
        capture::{
            CaptureError,
            draft::large_holes,
            memory,
            tasks::{blocking, lock},
            write,
        },
        in_thread,
    },
    memory_map::MemoryMap,
    names::BaseName,
    page_set::{PageSet, page_count},
    shared_memory::SharedMemory,
    sparse,
};

impl Machine {
    /// Makes the shared memory a base. Returns its map, and what is left to do in the pause. `name` is the name for the
    /// capture's new file.
    pub(crate) async fn begin_seal(
        &mut self,
        name: &BaseName,
    ) -> Result<(MemoryMap, Option<Seal>), CaptureError> {
        let shared = self.open_shared_memory()?;
        let (is_shared, holes) = self.examine_shared_memory().await?;
        if !is_shared {
            return Ok((self.name_sealed_memory(&shared, &holes)?, None));
        }

        self.engine
            .bases
            .keep(name, &shared)
            .map_err(write("base"))?;
        failpoint::write("capture.base-kept").map_err(write("base"))?;

        let map = MemoryMap::of_base(name.clone(), self.record.memory_pages());
        let seal = Seal {
            memory: shared,
            library: self.library(),
            map: map.clone(),
            holes,
        };
        Ok((map, Some(seal)))
    }

    /// Returns whether the guest still writes to its shared memory, and the large holes of that memory.
    pub(crate) async fn examine_shared_memory(
        &mut self,
    ) -> Result<(bool, Vec<Range<u32>>), CaptureError> {
        let shared = self.open_shared_memory()?;
        let library = self.library();
        let pages = self.record.memory_pages();

        Ok(
            in_thread("cannot examine the guest's shared memory", move || {
                let is_shared = library.status()?.is_shared;
                Ok((is_shared, large_holes(sparse::holes(&shared, 0..pages)?)))
            })
            .await?,
        )
    }

    /// Makes memory a base that was sealed without a complete capture. The base gets a name of its own, because the
    /// capture needs its name for a layer with the guest's later writes.
    fn name_sealed_memory(
        &mut self,
        shared: &Arc<SharedMemory>,
        holes: &[Range<u32>],
    ) -> Result<MemoryMap, CaptureError> {
        let name = BaseName(Ulid::new().to_string());
        let mut map = MemoryMap::of_base(name.clone(), self.record.memory_pages());
        map.zero(holes);

        // The record comes first: the garbage collection would remove a base that nothing refers to.
        self.update_record(|record| {
            record.sealed_as = Some(name.clone());
            record.captured = Some(map.clone());
        })?;
        self.engine
            .bases
            .keep(&name, shared)
            .map_err(write("base"))?;
        Ok(map)
    }

    /// Returns pages of the sealed memory to the host that the guest has overwritten, freed or paged out, if there are
    /// many.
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
        let paged_out = self.freeing.paged_out.runs();
        let free = move || {
            let freed = [library.status()?.freed(), paged_out].concat();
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

    pub(crate) fn open_shared_memory(&mut self) -> Result<Arc<SharedMemory>, CaptureError> {
        if let Some(shared) = &self.shared_memory {
            return Ok(Arc::clone(shared));
        }
        let opened = SharedMemory::of(&self.process, self.record.hardware.memory_bytes);
        let opened = opened.map_err(memory("open the guest's shared memory"))?;
        Ok(Arc::clone(self.shared_memory.insert(Arc::new(opened))))
    }
}
