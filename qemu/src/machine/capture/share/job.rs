//! Maps one memory layer into the process that wrote it, in short pauses.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, VecDeque},
    fs::{self, File},
    io,
    ops::Range,
    sync::Arc,
};

use os::failpoint;

use crate::{
    machine::{
        capture::{
            errors::CaptureError,
            flush::flush,
            guest_memory::{GuestMemory, while_paused},
        },
        errors::in_thread,
        instance::Instance,
    },
    memory::Memory,
    memory_map::MemoryMap,
    memory_slots::SLOT_BYTES,
    names::BaseName,
    page_set::{PageSet, gaps, page_count, split},
    sparse::allocated_bytes,
};

/// A step maps at most this many pages: 16 MiB. It must be shorter than a capture's pause, also with small pages.
const STEP_PAGES: u32 = 4096;
/// Creating a mapping takes as long as freeing this many small pages.
const RUN_COST: usize = 32;
/// A run with fewer private pages is not worth a mapping.
const FEWEST_PAGES: usize = 16;
/// Fewer pages are not worth a pause: 2 MiB.
const SMALLEST_GAIN: usize = 512;
/// Limit for the extents that a process maps. Its 65,530 mappings must also suffice for freed and paged-out blocks.
const MAX_EXTENTS: usize = 16_384;

/// The work on one layer. Until it is finished, the last of the record's `shared` maps has all that it may map.
#[derive(Debug)]
pub(super) struct Job {
    layer: BaseName,
    file: Arc<File>,
    /// Ascending.
    left: VecDeque<Range<u32>>,
    /// Ascending.
    mapped: Vec<Range<u32>>,
}

impl Job {
    /// Chooses among the layer's `pages`, and records the choice. Returns `None` if there is too little to gain.
    pub async fn begin(
        vm: &mut Instance,
        guest: &GuestMemory,
        layer: BaseName,
        pages: PageSet,
    ) -> Result<Option<Self>, CaptureError> {
        let room = room_for_runs(vm);
        let guest = guest.opened()?;
        let runs = in_thread("cannot list the guest's unchanged pages", move || {
            choose(&guest.lock(), &pages, room)
        })
        .await?;
        if page_count(&runs) < SMALLEST_GAIN {
            return Ok(None);
        }

        let path = vm.engine.layout.base(&layer);
        let library = vm.library();
        let file = in_thread("cannot share a memory layer", move || {
            let file = File::open(path)?;
            library.overlay(&file, &[])?;
            Ok(file)
        })
        .await?;

        // The record comes first: it keeps these pages of the file from being trimmed.
        let mut planned = MemoryMap::zeros(vm.record.memory_pages());
        planned.put(&layer, &places(vm.record.captured.as_ref(), &layer, &runs));
        vm.update_record(|record| record.shared.push(planned))?;
        failpoint::reached("sharing.saved");

        Ok(Some(Self {
            layer,
            file: Arc::new(file),
            left: split(&runs, STEP_PAGES).collect(),
            mapped: Vec::new(),
        }))
    }

    /// Pauses the guest, and maps those of the next pages that are still unchanged. Returns these pages.
    pub async fn step(
        &mut self,
        vm: &Instance,
        guest: &GuestMemory,
    ) -> Result<Vec<Range<u32>>, CaptureError> {
        // A capture since the last step may have put newer content into another layer.
        let runs = pages_of(vm, &self.layer).within(&self.take_runs());
        if runs.is_empty() {
            return Ok(runs);
        }

        let guest = guest.opened()?;
        let captured = vm.record.captured.clone();
        let layer = self.layer.clone();
        let file = Arc::clone(&self.file);
        let library = vm.library();

        flush(vm).await?;
        let mapped = while_paused(vm, async move {
            Ok(in_thread("cannot share a memory layer", move || {
                let mut guest = guest.lock();
                // New writes split runs, but must not add to the number of mappings.
                let unchanged = longest(guest.unchanged(&runs)?, runs.len());
                guest.add_shared(&unchanged);
                library.overlay(&file, &places(captured.as_ref(), &layer, &unchanged))?;
                failpoint::reached("sharing.mapped");
                Ok(unchanged)
            })
            .await?)
        })
        .await?;

        self.mapped.extend_from_slice(&mapped);
        Ok(mapped)
    }

    /// Takes the runs for one step.
    fn take_runs(&mut self) -> Vec<Range<u32>> {
        let mut cost = 0;
        let fitting = self.left.iter().take_while(|run| {
            cost += run.len() + RUN_COST;
            cost <= STEP_PAGES as usize + RUN_COST
        });
        let count = fitting.count();
        self.left.drain(..count).collect()
    }

    pub fn is_complete(&self) -> bool {
        self.left.is_empty()
    }

    /// Releases the pages that were left out, and those of older layers that this one has replaced.
    pub fn finish(self, vm: &mut Instance) -> Result<(), CaptureError> {
        Ok(vm.update_record(|record| {
            if let Some((planned, older)) = record.shared.split_last_mut() {
                planned.zero(&gaps(&self.mapped, 0..planned.pages()));
                older.iter_mut().for_each(|map| map.zero(&self.mapped));
            }
            record.shared.retain(|map| !map.files().is_empty());
        })?)
    }
}

/// The pages of the guest that its last capture has in `layer`.
pub(super) fn pages_of(vm: &Instance, layer: &BaseName) -> PageSet {
    let all = 0..vm.record.memory_pages();
    let mut pages = PageSet::default();
    for (run, _) in places(vm.record.captured.as_ref(), layer, &[all]) {
        pages.extend(&[run]);
    }
    pages
}

/// Returns the parts of `runs` that `map` has in `layer`, each with its first page in that file.
fn places(
    map: Option<&MemoryMap>,
    layer: &BaseName,
    runs: &[Range<u32>],
) -> Vec<(Range<u32>, u32)> {
    let Some(map) = map else {
        return Vec::new();
    };
    let file = map.position(layer);

    let extents = runs.iter().flat_map(|run| map.within(run.clone()));
    extents
        .filter_map(|extent| {
            let source = extent.source.filter(|source| Some(source.file) == file)?;
            Some((extent.pages, source.page))
        })
        .collect()
}

/// Returns at most `room` runs of unchanged `pages` that free enough memory.
fn choose(guest: &Memory, pages: &PageSet, room: usize) -> io::Result<Vec<Range<u32>>> {
    let mut runs = Vec::new();
    for run in guest.unchanged(&pages.runs())? {
        if run.len() >= FEWEST_PAGES
            && page_count(&guest.own_pages_in(run.clone())?) >= FEWEST_PAGES
        {
            runs.push(run);
        }
    }
    Ok(longest(runs, room))
}

/// Returns the `count` longest runs, ascending.
fn longest(mut runs: Vec<Range<u32>>, count: usize) -> Vec<Range<u32>> {
    runs.sort_by_key(|run| Reverse(run.len()));
    runs.truncate(count);
    runs.sort_by_key(|run| run.start);
    runs
}

/// The number of runs that the process may still map.
fn room_for_runs(vm: &Instance) -> usize {
    let granted_bytes = vm.grant.map(|grant| u64::from(grant.slots()) * SLOT_BYTES);
    if outdated_bytes(vm) > granted_bytes.unwrap_or(vm.record.hardware.memory_bytes) {
        return 0;
    }

    // A run in the middle of a mapping adds two.
    let maps = vm.record.mapped.iter().chain(&vm.record.shared);
    MAX_EXTENTS.saturating_sub(maps.map(|map| map.extents().len()).sum()) / 2
}

/// Disk space of the layers that the process maps although its next capture does not need them. They cannot be evicted.
fn outdated_bytes(vm: &Instance) -> u64 {
    let mut layers: BTreeSet<_> = vm.record.shared.iter().flat_map(MemoryMap::files).collect();
    for needed in vm.record.captured.iter().flat_map(MemoryMap::files) {
        layers.remove(needed);
    }

    let files = layers
        .into_iter()
        .flat_map(|layer| fs::metadata(vm.engine.layout.base(layer)));
    files.map(|file| allocated_bytes(&file)).sum()
}
