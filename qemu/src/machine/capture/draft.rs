//! The memory of a snapshot while it is captured: a map, the new file to which the map refers, and the pages for the
//! stream.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt as _};

use os::{PAGE, failpoint, files::remove_if_there};

use super::{
    page_copy::{PageReader, copy_pages},
    plan::{self, ALLOWANCE},
};
use crate::{
    bases::Bases,
    layout::{Layout, share},
    memory::{Changes, Memory},
    memory_map::MemoryMap,
    names::BaseName,
    page_set::{PageSet, push, split},
    preload::BLOCK_PAGES,
    sparse::{self, CHUNK_PAGES},
    stream::Pages,
};

/// Changed pages up to this number stay in the stream: 4 MiB. The next capture stores them again.
const STREAM_PAGES: usize = 1024;
/// Maximum number of holes of a base that become extents of zeros.
const MAX_HOLES: usize = 4096;

/// Where a draft's file is created.
#[derive(Debug, Clone)]
pub(super) struct Target {
    pub(super) layout: Layout,
    pub(super) bases: Bases,
    pub(super) name: BaseName,
    /// The group that may read the file.
    pub(super) lineage: Option<u32>,
}

/// The file that a capture writes.
#[derive(Debug)]
enum NewFile {
    Base(File),
    /// With its length in pages.
    Layer(File, u32),
}

/// The memory of a snapshot while it is captured. Apart from `pending`, the guest's memory was equal to `map` at the
/// last scan.
#[derive(Debug)]
pub(super) struct Draft {
    pub(super) target: Target,
    pub(super) map: MemoryMap,
    file: Option<NewFile>,
    /// Pages that differ from `map`.
    pub(super) pending: PageSet,
    /// The content of `pending`.
    pub(super) pages: Pages,
}

impl Draft {
    /// Begins with the memory of the previous capture.
    pub(super) fn new(target: Target, map: MemoryMap) -> Self {
        Self {
            target,
            map,
            file: None,
            pending: PageSet::default(),
            pages: Pages::default(),
        }
    }

    /// Whether the capture has written a base or a layer.
    pub(super) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Removes files from the map that were deleted. Returns their pages, which the guest still has.
    pub(super) fn drop_missing_files(&mut self) -> Vec<Range<u32>> {
        let files = self.map.files().iter();
        let is_gone: Vec<bool> = files
            .map(|name| !self.target.layout.base(name).exists())
            .collect();
        let extents = self.map.extents().iter();
        let lost = extents.filter(|extent| {
            extent
                .source
                .is_some_and(|source| is_gone[source.file as usize])
        });
        let lost: Vec<_> = lost.map(|extent| extent.pages.clone()).collect();
        self.map.zero(&lost);
        lost
    }

    /// Takes in the changes of a guest. Writes them to the file, unless they are few. Returns the number of bytes
    /// copied. `from` reads the same guest.
    pub(super) fn store(
        &mut self,
        guest: &Memory,
        from: PageReader<'_>,
        changes: &Changes,
    ) -> io::Result<u64> {
        self.zero(&changes.freed);
        let mut copied = self.rewrite(&changes.written, from)?;

        if self.file.is_none() && self.map.files().is_empty() {
            copied += self.begin_base(from)?;
        } else if self.pending.len() > STREAM_PAGES {
            let allowance = if self.has_file() { 0 } else { ALLOWANCE };
            let runs = plan::plan_layer(&self.map, &self.pending.runs(), allowance);
            copied += self.add(&runs, from)?;
        }

        let for_stream = self.pending.within(&changes.written);
        Ok(copied + guest.read_into(&mut self.pages, &for_stream)?)
    }

    /// Takes in the changes of a guest without writing to a file, which is faster. Returns the number of bytes copied.
    pub(super) fn buffer(&mut self, guest: &Memory, changes: &Changes) -> io::Result<u64> {
        self.zero(&changes.freed);
        self.pending.extend(&changes.written);
        guest.read_into(&mut self.pages, &changes.written)
    }

    /// Removes pages from the stream, among `runs`, that equal the map.
    pub(super) fn sift_buffered(&mut self, runs: &[Range<u32>]) -> io::Result<()> {
        let pages = std::mem::take(&mut self.pages);
        let compared = self.compare(runs, PageReader::Buffered(&pages));
        self.pages = pages;
        self.settle(&compared?.equal);
        Ok(())
    }

    /// Returns those of `runs` in which the guest differs from the map. The others are no longer pending.
    pub(super) fn sift(
        &mut self,
        from: PageReader<'_>,
        runs: &[Range<u32>],
    ) -> io::Result<Vec<Range<u32>>> {
        let compared = self.compare(runs, from)?;
        self.settle(&compared.equal);
        Ok(compared.different)
    }

    /// Completes the file after the pause. If the guest wrote faster than it was copied, moves pages there from the
    /// stream.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        if self.pending.len() > STREAM_PAGES {
            self.move_buffered_pages_to_file()?;
        }
        if let Some(NewFile::Base(file)) = &self.file {
            self.map
                .zero(&large_holes(sparse::holes(file, 0..self.map.pages())?));
        }
        if self.map.files().is_empty() {
            // A snapshot has at least one file, also if its guest has never run.
            self.map.put(&self.target.name, &[(0..1, 0)]);
        }
        Ok(())
    }

    /// Leaves only those pages in the stream that the file cannot take without reading the guest again.
    fn move_buffered_pages_to_file(&mut self) -> io::Result<()> {
        let pages = std::mem::take(&mut self.pages);
        let runs = std::mem::take(&mut self.pending).runs();

        self.rewrite(&runs, PageReader::Buffered(&pages))?;
        let long_runs = plan::plan_long_runs(&self.map, &self.pending.runs());
        self.add(&long_runs, PageReader::Buffered(&pages))?;

        for (page, place) in self.pages.places_for(&self.pending.runs()) {
            pages.read(page, place)?;
        }
        Ok(())
    }

    /// Records that the guest has freed pages.
    pub(super) fn zero(&mut self, runs: &[Range<u32>]) {
        if !runs.is_empty() {
            self.map.zero(runs);
            self.settle(runs);
        }
    }

    /// Records that pages equal the map.
    fn settle(&mut self, runs: &[Range<u32>]) {
        let buffered = self.pages.numbers().filter(|page| {
            let next = runs.partition_point(|run| run.end <= *page);
            runs.get(next).is_some_and(|run| run.contains(page))
        });
        for page in buffered.collect::<Vec<_>>() {
            self.pages.remove(page);
        }
        self.pending.remove_all(runs);
    }

    /// Writes those of `runs` again that are in the new file. The others become pending.
    fn rewrite(&mut self, runs: &[Range<u32>], from: PageReader<'_>) -> io::Result<u64> {
        let own = if self.has_file() {
            self.map.position(&self.target.name)
        } else {
            None
        };
        let mut placed = Vec::new();
        for extent in runs.iter().flat_map(|run| self.map.within(run.clone())) {
            match extent.source {
                Some(source) if Some(source.file) == own => {
                    placed.push((extent.pages, source.page))
                }
                _ => self.pending.extend(&[extent.pages]),
            }
        }
        self.write(&placed, false, from)
    }

    /// Adds pages to the new file, and creates it as a layer if there is none.
    fn add(&mut self, runs: &[Range<u32>], from: PageReader<'_>) -> io::Result<u64> {
        if runs.is_empty() {
            return Ok(0);
        }

        let file = match self.file.take() {
            Some(file) => file,
            None => NewFile::Layer(self.create()?, 0),
        };
        let mut placed: Vec<_> = runs.iter().map(|run| (run.clone(), run.start)).collect();
        let is_hole = match self.file.insert(file) {
            NewFile::Base(_) => false,
            NewFile::Layer(file, length) => {
                for (run, place) in &mut placed {
                    *place = *length;
                    *length += run.end - run.start;
                }
                file.set_len(sparse::bytes(*length))?;
                true
            }
        };

        let copied = self.write(&placed, is_hole, from)?;
        failpoint::write("capture.layer-written")?;
        self.map.put(&self.target.name, &placed);
        self.settle(runs);
        Ok(copied)
    }

    /// Creates a base from the pending pages and from the flat base before it, if there is one.
    fn begin_base(&mut self, from: PageReader<'_>) -> io::Result<u64> {
        let file = self.create()?;
        let pages = self.map.pages();
        let name = self.target.name.clone();
        file.set_len(sparse::bytes(pages))?;

        let runs = self.pending.runs();
        let mut copied = 0;
        if let Some(old) = self.map.files().first() {
            let old = self.target.bases.read(old)?;
            let mut unchanged = PageSet::default();
            unchanged.extend(&sparse::data(&old, 0..pages)?);
            unchanged.subtract(&self.pending);
            copied += sparse::copy(&old, &file, &unchanged.runs())?;
        }

        self.file = Some(NewFile::Base(file));
        let placed: Vec<_> = runs.iter().map(|run| (run.clone(), run.start)).collect();
        copied += self.write(&placed, true, from)?;
        failpoint::write("capture.base-copied")?;

        self.map = MemoryMap::of_base(name, pages);
        self.settle(&runs);
        Ok(copied)
    }

    fn create(&self) -> io::Result<File> {
        let path = self.target.layout.base(&self.target.name);
        // An earlier preparation of this capture may have left a link to the guest's own memory under this name.
        remove_if_there(&path)?;
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)?;
        share(&path, self.target.lineage)?;
        failpoint::write("capture.base-made")?;
        Ok(file)
    }

    /// Copies ranges of the guest to places in the new file.
    fn write(
        &self,
        placed: &[(Range<u32>, u32)],
        is_hole: bool,
        from: PageReader<'_>,
    ) -> io::Result<u64> {
        match &self.file {
            Some(NewFile::Base(file) | NewFile::Layer(file, _)) => {
                copy_pages(from, file, placed, is_hole)
            }
            None => Ok(0),
        }
    }

    fn compare(&self, runs: &[Range<u32>], from: PageReader<'_>) -> io::Result<Compared> {
        let mut compared = Compared::default();
        if runs.is_empty() {
            return Ok(compared);
        }

        let files = self.target.bases.read_all(&self.map)?;
        let [mut now, mut then] = [(); 2].map(|()| vec![0; CHUNK_PAGES as usize * PAGE]);
        for extent in split(runs, CHUNK_PAGES).flat_map(|chunk| self.map.within(chunk)) {
            let length = extent.pages.len() * PAGE;
            let now = &mut now[..length];
            let then = &mut then[..length];
            from.read(extent.pages.start, now)?;
            match extent.source {
                Some(source) => {
                    files[source.file as usize].read_exact_at(then, sparse::bytes(source.page))?
                }
                None => then.fill(0),
            }

            for (page, (now, then)) in extent.pages.zip(now.chunks(PAGE).zip(then.chunks(PAGE))) {
                let runs = if now == then {
                    &mut compared.equal
                } else {
                    &mut compared.different
                };
                push(runs, page..page + 1);
            }
        }
        Ok(compared)
    }
}

#[derive(Default)]
struct Compared {
    equal: Vec<Range<u32>>,
    different: Vec<Range<u32>>,
}

/// Chooses the holes of a base that become extents of zeros. These are anonymous memory in a process, which needs no
/// page of the file.
pub(in crate::machine) fn large_holes(mut holes: Vec<Range<u32>>) -> Vec<Range<u32>> {
    holes.retain(|hole| hole.len() >= BLOCK_PAGES as usize);
    holes.sort_by_key(|hole| std::cmp::Reverse(hole.len()));
    holes.truncate(MAX_HOLES);
    holes.sort_by_key(|hole| hole.start);
    holes
}
