//! Makes the [shared memory](crate::shared_memory) of a booted machine its first base.

use std::{io, ops::Range, sync::Arc};

use os::failpoint;
use ulid::Ulid;

use super::{
    draft::large_holes,
    errors::{CaptureError, write},
    guest_memory::GuestMemory,
};
use crate::{
    machine::instance::Instance, memory::Memory, memory_map::MemoryMap, names::BaseName,
    preload::Library, shared_memory::SharedMemory, sparse,
};

/// How the guest's memory gets into a snapshot.
#[derive(Debug)]
pub(super) enum MemoryPlan {
    /// The changed pages are copied.
    Copy,
    /// The guest's shared memory becomes the snapshot's memory, so that nothing is copied.
    Seal(Seal),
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

        guest.note_new_mappings();
        self.library.seal(&self.memory.reader()?, &holes)?;
        failpoint::reached("capture.sealed");
        self.map.zero(&holes);
        Ok(self.map)
    }
}

/// Makes the shared memory a base. Returns its map, and what is left to do in the pause. `name` is the name for the
/// capture's new file.
pub(super) async fn begin(
    vm: &mut Instance,
    guest: &mut GuestMemory,
    name: &BaseName,
) -> Result<(MemoryMap, MemoryPlan), CaptureError> {
    let shared = guest.open_shared(vm)?;
    let (is_shared, holes) = guest.examine_shared(vm).await?;
    if !is_shared {
        return Ok((name_sealed_memory(vm, &shared, &holes)?, MemoryPlan::Copy));
    }

    vm.engine.bases.keep(name, &shared).map_err(write("base"))?;
    failpoint::write("capture.base-kept").map_err(write("base"))?;

    let map = MemoryMap::of_base(name.clone(), vm.record.memory_pages());
    let seal = Seal {
        memory: shared,
        library: vm.library(),
        map: map.clone(),
        holes,
    };
    Ok((map, MemoryPlan::Seal(seal)))
}

/// Makes memory a base that was sealed without a complete capture. The base gets a name of its own, because the
/// capture needs its name for a layer with the guest's later writes.
fn name_sealed_memory(
    vm: &mut Instance,
    shared: &Arc<SharedMemory>,
    holes: &[Range<u32>],
) -> Result<MemoryMap, CaptureError> {
    let name = BaseName(Ulid::generate().to_string());
    let mut map = MemoryMap::of_base(name.clone(), vm.record.memory_pages());
    map.zero(holes);

    // The record comes first: the garbage collection would remove a base that nothing refers to.
    vm.update_record(|record| {
        record.sealed_as = Some(name.clone());
        record.captured = Some(map.clone());
    })?;
    vm.engine.bases.keep(&name, shared).map_err(write("base"))?;
    Ok(map)
}
