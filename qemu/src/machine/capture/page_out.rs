//! Moves a guest's private memory to disk while its process continues.
//!
//! Blocks of the memory are written to the VM's *page file*, each at its own address, and the file is mapped privately
//! over them. They are then page cache, which the kernel can evict and read again. A block can be written again at any
//! time: a page of the file is either equal to the guest's page, or hidden by a private one.

use std::{cmp::Reverse, collections::BTreeMap, fs::File, ops::Range, sync::Arc, time::Duration};

use os::failpoint;
use tokio::time::Instant;

use super::{
    errors::{CaptureError, memory},
    free::Freeing,
    guest_memory::{GuestMemory, while_paused},
    page_copy::{PageReader, copy_pages},
};
use crate::{
    host,
    machine::{errors::in_thread, instance::Instance},
    page_set::{PageSet, page_count, push},
    preload::BLOCK_PAGES,
    shared_memory::SharedMemory,
    sparse,
};

/// Blocks per step: 64 MiB. The guest is paused while they are copied.
const STEP_BLOCKS: usize = 32;
/// A block with fewer private pages is not worth writing.
const FEWEST_PAGES: u32 = 32;
/// A step that frees fewer pages is not worth a pause: 4 MiB. A running guest would write as many again at once.
const SMALLEST_GAIN: u32 = 1024;

/// For how long a search of the guest's memory provides the blocks of further steps.
const SEARCH_LIFETIME: Duration = Duration::from_secs(10);

/// Full blocks that the last search has found beyond those of its own step. A search takes 9 ms for each GiB in use.
#[derive(Debug, Default)]
pub(super) struct FullBlocks {
    /// The first page of each, descending.
    starts: Vec<u32>,
    found_at: Option<Instant>,
}

impl FullBlocks {
    /// Takes the blocks for a whole step, unless there are too few or they may be outdated.
    fn take_step(&mut self, pages: u32) -> Option<Vec<Range<u32>>> {
        self.found_at.filter(|at| at.elapsed() < SEARCH_LIFETIME)?;
        let rest = self.starts.len().checked_sub(STEP_BLOCKS)?;
        Some(runs_of_blocks(self.starts.split_off(rest), pages))
    }
}

/// The result of `Machine::page_out`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageOut {
    /// This many bytes were moved to disk.
    Moved(u64),
    /// The guest has no memory that can be moved.
    Nothing,
    /// A capture is prepared. Try again later.
    Busy,
    /// The disk has no room. The guest is unchanged.
    DiskFull,
}

/// Moves the next part of the guest's private memory to disk. Leaves `disk_reserve` bytes of the disk free.
pub(super) async fn step(
    vm: &mut Instance,
    guest: &mut GuestMemory,
    freeing: &mut Freeing,
    full_blocks: &mut FullBlocks,
    disk_reserve: u64,
) -> Result<PageOut, CaptureError> {
    let blocks = match full_blocks.take_step(vm.record.memory_pages()) {
        Some(blocks) => blocks,
        None => {
            let blocks;
            (blocks, *full_blocks) = search_blocks(vm, guest, freeing).await?;
            blocks
        }
    };
    if blocks.is_empty() {
        return Ok(PageOut::Nothing);
    }

    let bytes = sparse::bytes(page_count(&blocks) as u32);
    let rewritten = sparse::bytes(page_count(&freeing.paged_out.within(&blocks)) as u32);
    let free =
        host::free_bytes(vm.engine.layout.root()).map_err(memory("read the free disk space"))?;
    if free.saturating_sub(disk_reserve) < bytes - rewritten {
        return Ok(PageOut::DiskFull);
    }

    match move_to_page_file(vm, guest, freeing, blocks).await {
        Ok(()) => Ok(PageOut::Moved(bytes)),
        Err(error) if error.is_disk_full() => Ok(PageOut::DiskFull),
        Err(error) => Err(error),
    }
}

async fn search_blocks(
    vm: &Instance,
    guest: &mut GuestMemory,
    freeing: &Freeing,
) -> Result<(Vec<Range<u32>>, FullBlocks), CaptureError> {
    let _priority = vm.raise_priority();
    let opened = guest.open(vm).await?;
    let shared = vm
        .record
        .has_shared_memory
        .then(|| guest.open_shared(vm))
        .transpose()?;
    let replaced = freeing.replaced();
    let pages = vm.record.memory_pages();

    Ok(in_thread("cannot list the guest's private pages", move || {
        let mut resident = PageSet::default();
        if let Some(shared) = shared {
            resident.extend(&sparse::data(&shared, 0..pages)?);
            resident.remove_all(&replaced);
        }
        resident.extend(&opened.lock().resident_pages()?);
        Ok(fullest_blocks(&resident.runs(), pages))
    })
    .await?)
}

async fn move_to_page_file(
    vm: &mut Instance,
    guest: &mut GuestMemory,
    freeing: &mut Freeing,
    blocks: Vec<Range<u32>>,
) -> Result<(), CaptureError> {
    let file = Arc::new(open_page_file(vm).await?);

    // The record comes first. A later agent could not tell these pages from unchanged pages of the snapshot.
    vm.update_record(|record| {
        record.paged_out = PageSet::of(&[&record.paged_out[..], &blocks].concat()).runs()
    })?;
    failpoint::reached("paging.saved");

    while_paused(
        vm,
        replace_blocks(vm, guest, Arc::clone(&file), blocks.clone()),
    )
    .await?;

    freeing.paged_out.extend(&blocks);
    freeing.check_at = Instant::now();

    // The kernel can evict the pages only once they are on disk.
    Ok(in_thread("cannot write the page file", move || file.sync_data()).await?)
}

/// Opens the page file for writing, and checks that the process can map it.
async fn open_page_file(vm: &Instance) -> Result<File, CaptureError> {
    let path = vm.dir.page_file();
    let library = vm.library();

    Ok(in_thread("cannot use a page file", move || {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;
        library.overlay(&File::open(&path)?, &[])?;
        Ok(file)
    })
    .await?)
}

/// Copies blocks to the page file, and maps it over them. The guest must be paused.
async fn replace_blocks(
    vm: &Instance,
    guest: &mut GuestMemory,
    file: Arc<File>,
    blocks: Vec<Range<u32>>,
) -> Result<(), CaptureError> {
    let unshared = seal_uncaptured_memory(vm, guest).await?;
    let guest = guest.opened()?;
    let library = vm.library();
    let path = vm.dir.page_file();

    Ok(in_thread("cannot page out the guest's memory", move || {
        let mut guest = guest.lock();
        guest.add_paged_out(&blocks);
        // New mappings forget which pages were written, so the next capture must learn it now.
        guest.scan_within(&blocks)?;

        let places: Vec<_> = blocks.iter().map(|run| (run.clone(), run.start)).collect();
        copy_pages(PageReader::of(&guest), &file, &places, false)?;
        failpoint::write("paging.written")?;

        guest.note_new_mappings();
        library.overlay(&File::open(path)?, &places)?;
        failpoint::reached("paging.mapped");

        if let Some(shared) = unshared {
            guest.mark_written(&blocks);
            shared.punch(&blocks)?;
        }
        Ok(())
    })
    .await?)
}

/// Seals and returns the shared memory of a booted guest, if no snapshot has it. The guest must be paused.
/// `Machine::free_sealed_pages` frees shared memory that is a base.
async fn seal_uncaptured_memory(
    vm: &Instance,
    guest: &mut GuestMemory,
) -> Result<Option<Arc<SharedMemory>>, CaptureError> {
    if !vm.record.has_shared_memory || vm.record.captured.is_some() {
        return Ok(None);
    }

    let shared = guest.open_shared(vm)?;
    let (is_shared, holes) = guest.examine_shared(vm).await?;
    if is_shared {
        let library = vm.library();
        let shared = Arc::clone(&shared);
        in_thread("cannot seal the guest's memory", move || {
            library.seal(&shared.reader()?, &holes)
        })
        .await?;
    }
    Ok(Some(shared))
}

/// Returns the pages of the blocks with the most `resident` pages, ascending, and the other full blocks. The
/// memory has `pages` pages.
fn fullest_blocks(resident: &[Range<u32>], pages: u32) -> (Vec<Range<u32>>, FullBlocks) {
    let mut counts = BTreeMap::<u32, u32>::new();
    for run in resident {
        for block in run.start / BLOCK_PAGES..run.end.div_ceil(BLOCK_PAGES) {
            let start = block * BLOCK_PAGES;
            *counts.entry(start).or_default() +=
                run.end.min(start + BLOCK_PAGES) - run.start.max(start);
        }
    }

    let mut blocks: Vec<_> = counts
        .into_iter()
        .filter(|(_, count)| *count >= FEWEST_PAGES)
        .collect();
    blocks.sort_by_key(|(_, count)| Reverse(*count));
    let others = blocks.split_off(STEP_BLOCKS.min(blocks.len()));
    if blocks.iter().map(|(_, count)| count).sum::<u32>() < SMALLEST_GAIN {
        return Default::default();
    }

    let full = others
        .into_iter()
        .rev()
        .filter(|(_, count)| *count == BLOCK_PAGES);
    let full_blocks = FullBlocks {
        starts: full.map(|(start, _)| start).collect(),
        found_at: Some(Instant::now()),
    };
    let starts = blocks.into_iter().map(|(start, _)| start).collect();
    (runs_of_blocks(starts, pages), full_blocks)
}

fn runs_of_blocks(mut starts: Vec<u32>, pages: u32) -> Vec<Range<u32>> {
    starts.sort_unstable();

    let mut runs = Vec::new();
    for start in starts {
        push(&mut runs, start..pages.min(start + BLOCK_PAGES));
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearly_empty_blocks_stay_and_the_last_block_may_be_short() {
        assert_eq!(
            fullest_blocks(&[500..1540, 2048..2100], 2304).0,
            [512..1536, 2048..2304]
        );
        assert_eq!(fullest_blocks(&[0..400, 2048..2100], 2304).0, []);
    }

    #[test]
    fn a_step_takes_the_fullest_blocks() {
        let (runs, mut further) = fullest_blocks(&[0..100, 1024..100_000], 131_072);
        assert_eq!(runs[0].start, 1024);
        assert_eq!(page_count(&runs), STEP_BLOCKS * BLOCK_PAGES as usize);

        // Five more steps need no search.
        let steps: Vec<_> = std::iter::from_fn(|| further.take_step(131_072)).collect();
        assert_eq!(steps.len(), 5);
        assert_eq!(steps[0][0].start, runs[0].end);
    }
}
