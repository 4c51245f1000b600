//! Reads a guest's memory from outside the QEMU process: finds its location, the pages that have changed, and their
//! content.
//!
//! A page is *private* to QEMU once it was written: a private copy of a file's page, or a page of anonymous memory.
//! `PAGEMAP_SCAN` lists private pages that are not write-protected, and protects them in the same step. So each scan
//! returns the pages that were written since the previous scan, and memory need not be protected in advance.
//!
//! [`Memory`] accumulates the results in its *delta*: the pages that differ from the memory map of the last capture,
//! whether later captures succeeded or not. After a restart of the agent, the delta starts with all private pages. This
//! may be too many pages, but never too few.

use std::{
    fs::File,
    io,
    ops::Range,
    os::fd::{BorrowedFd, OwnedFd},
};

use os::PAGE;

use crate::{
    memory_slots::MemorySlots,
    page_set::{PageSet, page_count},
    preload::Library,
    process_memory::ProcessMemory,
    stream::{Block, Pages},
    sys::{page_scan, pagemap, uffd},
};

/// Written pages up to this number are copied during the pause. Removing their marks would take longer.
const FEW_MARKS: usize = 1024;

/// How the kernel reports which pages a guest has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tracking {
    /// Reports written pages and protects them in one step, while the guest runs (Linux 6.7).
    Protection,
    /// Marks written pages. The marks can only be removed while the guest is paused, because writes between reading and
    /// removing them would be lost.
    Marks,
}

/// A RAM block of a running QEMU process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RamBlock {
    /// Name and used length.
    pub block: Block,
    /// Address in the QEMU process.
    pub address: u64,
}

/// Changes of a guest's memory. Both lists are ascending.
#[derive(Debug, Default)]
pub struct Changes {
    /// Pages that the guest has freed. They are zero, unless they are also in `written`.
    pub freed: Vec<Range<u32>>,
    /// Pages that must be read.
    pub written: Vec<Range<u32>>,
}

impl Changes {
    /// Returns these changes together with later ones.
    pub fn then(self, later: Self) -> Self {
        if self.freed.is_empty() && self.written.is_empty() {
            return later;
        }
        let mut delta = Delta::default();
        delta.add(&self);
        delta.add(&later);
        delta.changes()
    }
}

/// The sum of several [`Changes`].
#[derive(Debug, Default)]
pub struct Delta {
    freed: PageSet,
    written: PageSet,
}

impl Delta {
    /// A delta of written pages only.
    pub fn written(written: PageSet) -> Self {
        Self {
            written,
            freed: PageSet::default(),
        }
    }

    /// Adds later changes.
    pub fn add(&mut self, changes: &Changes) {
        self.freed.extend(&changes.freed);
        self.written.remove_all(&changes.freed);
        self.written.extend(&changes.written);
    }

    /// All changes together.
    pub fn changes(&self) -> Changes {
        Changes {
            freed: self.freed.runs(),
            written: self.written.runs(),
        }
    }
}

/// The memory of a running machine, for captures.
#[derive(Debug)]
pub struct Memory {
    process: ProcessMemory,
    main: RamBlock,
    others: Vec<RamBlock>,
    pagemap: File,
    /// `None` if the kernel does not track writes.
    tracking: Option<Tracking>,
    /// The process's userfaultfd, with [`Tracking::Protection`].
    uffd: Option<OwnedFd>,
    /// Whether all mappings are registered with `uffd`. This waits for a scan, since it slows the guest's reads down.
    is_registered: bool,
    /// Reports freed pages. `None` if the guest has no balloon.
    balloon: Option<Library>,
    /// Set for a machine with maxima.
    slots: Option<MemorySlots>,
    /// Whether KSM may merge pages. A merged page is reported as written.
    merged: bool,
    /// The changes since the last capture, according to the scans so far. `None` after a restart of the agent.
    delta: Option<Delta>,
    /// Whether `delta` began with all private pages.
    is_guessed: bool,
    /// Pages that count as private although they may be mapped from the page file.
    paged_out: PageSet,
    /// Pages that may be mapped from layers that were captured from this process.
    shared: PageSet,
}

impl Memory {
    /// Opens the memory of a machine.
    ///
    /// - `blocks`: QEMU's answer to `x-query-ramblock`.
    /// - `tracking`: how the kernel tracks writes.
    /// - `balloon`: the process's library, if the guest can report free pages.
    /// - `merged`: whether KSM may merge pages of the process.
    /// - `fresh`: whether this process was never scanned or captured before.
    pub(crate) fn open(
        process: ProcessMemory,
        pidfd: BorrowedFd<'_>,
        blocks: &str,
        tracking: Option<Tracking>,
        balloon: Option<Library>,
        merged: bool,
        fresh: bool,
    ) -> io::Result<Self> {
        let (main, others) = parse_blocks(blocks)?;
        let uffd = match tracking {
            Some(Tracking::Protection) => process.userfaultfd(pidfd)?,
            _ => None,
        };
        let tracking = tracking.filter(|tracking| match tracking {
            Tracking::Protection => uffd.is_some(),
            // A page that KSM merges loses its mark.
            Tracking::Marks => !merged,
        });
        Ok(Self {
            pagemap: process.pagemap()?,
            process,
            main,
            others,
            tracking,
            uffd,
            is_registered: false,
            balloon,
            slots: None,
            merged,
            delta: fresh.then(Delta::default),
            is_guessed: !fresh,
            paged_out: PageSet::default(),
            shared: PageSet::default(),
        })
    }

    /// Whether the kernel tracks writes. Only then memory can be copied while the guest runs.
    pub fn is_tracked(&self) -> bool {
        self.tracking.is_some()
    }

    /// Whether KSM may have merged pages since the last scan. Merged pages are reported as written.
    pub fn is_merged(&self) -> bool {
        self.merged
    }

    /// The RAM block of main memory.
    pub fn main(&self) -> &Block {
        &self.main.block
    }

    fn range(&self) -> Range<u64> {
        self.main.address..self.main.address + self.main.block.used
    }

    /// Lets scans skip the slots beyond the guest's grant.
    pub(crate) fn set_slots(&mut self, slots: Option<MemorySlots>) {
        self.slots = slots;
    }

    /// Lists the marked pages. This takes time for each page, so it leaves out those that the guest cannot write.
    fn marked(&self) -> io::Result<Vec<Range<u32>>> {
        let Some((slots, library)) = self.slots.zip(self.balloon.as_ref()) else {
            return pagemap::marked(&self.pagemap, self.range());
        };
        let grant = slots.decode(library.load_limit(slots.firmware_pages())?);

        let mut marked = Vec::new();
        for run in slots.open_pages(grant) {
            let range = self.address(run.start)..self.address(run.end);
            marked.extend(shifted(pagemap::marked(&self.pagemap, range)?, run.start));
        }
        Ok(marked)
    }

    /// Returns at least the changes since the last call, and adds them to the delta. With [`Tracking::Protection`] the
    /// written pages are protected again. With [`Tracking::Marks`], every call returns all pages that were written
    /// since [`Self::scan_paused`]; without tracking, all private pages.
    pub fn scan(&mut self) -> io::Result<Changes> {
        let all = 0..(self.main.block.used / PAGE as u64) as u32;
        self.scan_within(&[all])
    }

    /// Like [`Self::scan`], but may leave written pages outside the ascending `runs` to a later scan.
    pub fn scan_within(&mut self, runs: &[Range<u32>]) -> io::Result<Changes> {
        // An error may lose results, so the delta is put back only at the end.
        let known = self.delta.take();
        self.is_guessed |= known.is_none();

        let status = self
            .balloon
            .as_ref()
            .map(Library::take_status)
            .transpose()?;
        let freed = status.map_or_else(Vec::new, |status| match known {
            Some(_) => status.newly_freed(),
            None => status.freed(),
        });

        // Freed pages may be new mappings. One that is created from here on is skipped, and found by the next scan.
        if (!self.is_registered || !freed.is_empty())
            && let Some(uffd) = self.uffd.as_ref()
        {
            uffd::register(uffd, self.range())?;
            self.is_registered = true;
        }

        let mut written = match self.tracking {
            Some(Tracking::Protection) => self.written_then_protect(runs)?,
            Some(Tracking::Marks) => self.marked()?,
            None => self.own_pages()?,
        };

        // Adds the private pages where earlier scans do not count: everywhere if their results are lost, otherwise
        // where the guest has freed memory. They are listed after the protecting scan, so that the next scan finds what
        // is written between the two.
        if known.is_none() {
            // A page that was freed, used again and then shared is neither private nor zero.
            let reused = self.shared.within(&freed);
            written = PageSet::of(&[written, self.own_pages()?, reused].concat()).runs();
        } else if !freed.is_empty() {
            let mut all = PageSet::of(&written);
            for run in &freed {
                all.extend(&self.own_pages_in(run.clone())?);
            }
            written = all.runs();
        }

        let changes = Changes { freed, written };
        self.delta.insert(known.unwrap_or_default()).add(&changes);
        Ok(changes)
    }

    fn written_then_protect(&self, runs: &[Range<u32>]) -> io::Result<Vec<Range<u32>>> {
        let mut written = Vec::new();
        for run in runs {
            let range = self.address(run.start)..self.address(run.end);
            written.extend(shifted(
                page_scan::written_then_protect(&self.pagemap, range)?,
                run.start,
            ));
        }
        Ok(written)
    }

    /// Like [`Self::scan`], for a paused guest. Removes the marks of written pages if there are many.
    pub fn scan_paused(&mut self) -> io::Result<Changes> {
        let changes = self.scan()?;
        if self.tracking == Some(Tracking::Marks) && page_count(&changes.written) > FEW_MARKS {
            pagemap::remove_marks(self.process.pid())?;
        }
        Ok(changes)
    }

    /// True if so many pages are marked that the guest should be paused to remove the marks, before memory is copied.
    pub fn has_many_marks(&self) -> io::Result<bool> {
        Ok(self.tracking == Some(Tracking::Marks) && page_count(&self.marked()?) > FEW_MARKS)
    }

    /// Returns the changes since the last capture, as of the last scan.
    pub fn delta(&self) -> Changes {
        self.delta.as_ref().map(Delta::changes).unwrap_or_default()
    }

    /// Whether the delta has only pages that were really written since the last capture.
    pub fn is_delta_exact(&self) -> bool {
        self.is_tracked() && !self.merged && !self.is_guessed
    }

    /// Replaces the delta, when the machine has a new memory map.
    pub fn set_delta(&mut self, delta: Delta) {
        self.delta = Some(delta);
        self.is_guessed = false;
    }

    /// Must be called when mappings of the memory are replaced.
    pub fn note_new_mappings(&mut self) {
        self.is_registered = false;
    }

    /// Records pages that are, or will be, mapped from the page file.
    pub fn add_paged_out(&mut self, runs: &[Range<u32>]) {
        self.paged_out.extend(runs);
        self.note_new_mappings();
    }

    /// Records pages that are, or will be, mapped from a layer of this process.
    pub fn add_shared(&mut self, runs: &[Range<u32>]) {
        self.shared.extend(runs);
        self.note_new_mappings();
    }

    /// Returns those of the ascending `runs` that are known to equal the memory map of the last capture. Unlike a scan,
    /// this looks only at `runs`, and changes nothing.
    pub fn unchanged(&self, runs: &[Range<u32>]) -> io::Result<Vec<Range<u32>>> {
        let Some((delta, tracking)) = self.delta.as_ref().zip(self.tracking) else {
            return Ok(Vec::new());
        };

        let mut pages = PageSet::of(runs);
        pages.subtract(&delta.written);
        pages.subtract(&delta.freed);

        for run in runs {
            let range = self.address(run.start)..self.address(run.end);
            let written = match tracking {
                Tracking::Protection => pagemap::unprotected(&self.pagemap, range)?,
                Tracking::Marks => pagemap::marked(&self.pagemap, range)?,
            };
            pages.remove_all(&shifted(written, run.start));
        }

        if let Some(balloon) = &self.balloon {
            pages.remove_all(&balloon.status()?.newly_freed());
        }
        Ok(pages.within(runs))
    }

    /// Makes the next capture read these pages, because the file that it builds on loses them.
    pub fn mark_written(&mut self, runs: &[Range<u32>]) {
        if let Some(delta) = &mut self.delta {
            delta.written.extend(runs);
        }
    }

    /// Lists all private pages, and those that were paged out.
    pub fn own_pages(&self) -> io::Result<Vec<Range<u32>>> {
        let private = self.own_pages_in(0..(self.main.block.used / PAGE as u64) as u32)?;
        Ok(PageSet::of(&[private, self.paged_out.runs()].concat()).runs())
    }

    /// Lists the private pages among `pages`.
    pub fn own_pages_in(&self, pages: Range<u32>) -> io::Result<Vec<Range<u32>>> {
        let range = self.address(pages.start)..self.address(pages.end);
        let own = or_older(page_scan::own(&self.pagemap, range.clone()), || {
            pagemap::own(&self.pagemap, range)
        })?;
        Ok(shifted(own, pages.start))
    }

    /// Lists the private pages that are not swapped out.
    pub fn resident_pages(&self) -> io::Result<Vec<Range<u32>>> {
        resident(&self.pagemap, self.range())
    }

    /// Reads pages from the guest into the buffers of a stream. Returns the number of bytes.
    pub fn read_into(&self, pages: &mut Pages, runs: &[Range<u32>]) -> io::Result<u64> {
        let mut parts: Vec<(u64, &mut [u8])> = pages
            .places_for(runs)
            .into_iter()
            .map(|(page, bytes)| (self.address(page), bytes))
            .collect();
        self.process.read(&mut parts)?;
        Ok((parts.len() * PAGE) as u64)
    }

    /// Fills a buffer with the guest's memory from a page on.
    pub fn read(&self, first: u32, content: &mut [u8]) -> io::Result<()> {
        self.process.read(&mut [(self.address(first), content)])
    }

    /// Reads all other RAM blocks, which contain firmware, tables and the picture. Empty blocks have empty content. Uses
    /// the buffers of an `earlier` result, which may be empty.
    pub fn read_others(&self, earlier: Vec<(Block, Vec<u8>)>) -> io::Result<Vec<(Block, Vec<u8>)>> {
        read_blocks(&self.process, &self.others, earlier)
    }

    fn address(&self, page: u32) -> u64 {
        self.main.address + u64::from(page) * PAGE as u64
    }
}

/// Read-only access to a guest's main memory.
#[derive(Debug)]
pub struct MainMemory {
    process: ProcessMemory,
    main: RamBlock,
    others: Vec<RamBlock>,
}

impl MainMemory {
    /// Opens the memory of a machine. `blocks` is QEMU's answer to `x-query-ramblock`.
    pub(crate) fn open(process: ProcessMemory, blocks: &str) -> io::Result<Self> {
        let (main, others) = parse_blocks(blocks)?;
        Ok(Self {
            process,
            main,
            others,
        })
    }

    /// Reads all other RAM blocks that a snapshot includes: firmware and tables.
    pub fn firmware(&self) -> io::Result<Vec<(Block, Vec<u8>)>> {
        read_blocks(&self.process, &self.others, Vec::new())
    }

    /// Reads one of those blocks. Fails unless the machine has it, with a length of `bytes`.
    pub(crate) fn block(&self, name: &str, bytes: usize) -> io::Result<Vec<u8>> {
        let mut blocks = self.others.iter();
        let found = blocks.find(|ram| ram.block.name == name && ram.block.used == bytes as u64);
        let found = found.ok_or_else(|| {
            io::Error::other(format!("QEMU has no memory block {name} of {bytes} bytes"))
        })?;

        let mut content = vec![0; bytes];
        self.process
            .read(&mut [(found.address, &mut content[..])])?;
        Ok(content)
    }

    /// Address of main memory in the process.
    pub fn address(&self) -> u64 {
        self.main.address
    }

    /// Size of main memory, bytes.
    pub fn len(&self) -> u64 {
        self.main.block.used
    }

    /// True if main memory has no bytes, which never happens.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Lists the pages of the ascending `runs` that are in the process's page tables.
    pub fn touched(&self, runs: &[Range<u32>]) -> io::Result<Vec<Range<u32>>> {
        let pagemap = self.process.pagemap()?;
        let address = |page: u32| self.main.address + self.len().min(u64::from(page) * PAGE as u64);

        let mut touched = Vec::new();
        for run in runs {
            let range = address(run.start)..address(run.end);
            let present = or_older(page_scan::present(&pagemap, range.clone()), || {
                pagemap::present(&pagemap, range)
            })?;
            touched.extend(shifted(present, run.start));
        }
        Ok(touched)
    }

    /// Lists the private pages that are not swapped out.
    pub fn resident_pages(&self) -> io::Result<Vec<Range<u32>>> {
        let pagemap = self.process.pagemap()?;
        resident(&pagemap, self.main.address..self.main.address + self.len())
    }

    /// Reads bytes at an offset. Reading a hole of the base adds a page to the page cache, which the kernel can evict.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        if offset + bytes.len() as u64 > self.len() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the address is beyond the end of the guest's memory",
            ));
        }
        self.process
            .read(&mut [(self.main.address + offset, bytes)])
    }
}

fn resident(pagemap: &File, range: Range<u64>) -> io::Result<Vec<Range<u32>>> {
    or_older(page_scan::resident(pagemap, range.clone()), || {
        pagemap::resident(pagemap, range)
    })
}

/// Converts runs that are counted from the page `first` to the guest's numbers.
fn shifted(runs: Vec<Range<u32>>, first: u32) -> Vec<Range<u32>> {
    runs.into_iter()
        .map(|run| first + run.start..first + run.end)
        .collect()
}

/// Returns `result`, or calls `older` if the kernel does not have `PAGEMAP_SCAN`.
fn or_older<T>(result: io::Result<T>, older: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.raw_os_error() == Some(libc::ENOTTY) => older(),
        other => other,
    }
}

/// `contents` is empty, or an earlier result for the same blocks.
fn read_blocks(
    process: &ProcessMemory,
    blocks: &[RamBlock],
    mut contents: Vec<(Block, Vec<u8>)>,
) -> io::Result<Vec<(Block, Vec<u8>)>> {
    if contents.is_empty() {
        let empty = |block: &RamBlock| (block.block.clone(), vec![0; block.block.used as usize]);
        contents = blocks.iter().map(empty).collect();
    }

    let mut parts: Vec<(u64, &mut [u8])> = blocks
        .iter()
        .zip(&mut contents)
        .filter(|(_, (_, bytes))| !bytes.is_empty())
        .map(|(block, (_, bytes))| (block.address, &mut bytes[..]))
        .collect();
    process.read(&mut parts)?;
    Ok(contents)
}

/// Upper limit for the total size of all RAM blocks except main memory, bytes. They are copied completely, and contain
/// only firmware, tables and the picture.
const MAX_OTHERS: u64 = 64 << 20;
/// Bytes of an invalid table that are shown in the error.
const SHOWN: usize = 2048;

/// Parses QEMU's table of RAM blocks. Its columns are name, page size and unit, offset, used, total, and host address.
/// The table is untrusted: a guest may control the QEMU process.
fn parse_blocks(table: &str) -> io::Result<(RamBlock, Vec<RamBlock>)> {
    parse_rows(table).ok_or_else(|| {
        let shown = &table[..table.floor_char_boundary(SHOWN)];
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("cannot parse QEMU's table of memory blocks: {shown:?}"),
        )
    })
}

/// Returns the block of main memory, and the others that a snapshot includes.
fn parse_rows(table: &str) -> Option<(RamBlock, Vec<RamBlock>)> {
    let mut main = None;
    let mut others = Vec::new();
    let mut room = MAX_OTHERS;
    for row in table.lines().skip(1).filter(|row| !row.trim().is_empty()) {
        if is_unnamed(row) {
            continue;
        }

        let ram = parse_row(row)?;
        let name = ram.block.name.as_str();
        if name.strip_prefix("/objects/").unwrap_or(name) == crate::spec::MAIN_MEMORY {
            main = Some(ram);
        } else if !crate::spec::is_boot_rom(name) {
            room = room.checked_sub(ram.block.used)?;
            others.push(ram);
        }
    }
    Some((main?, others))
}

/// True if a row lacks its first column. QEMU names only the blocks that it migrates, so the BARs of a host's PCI device
/// have no name.
fn is_unnamed(row: &str) -> bool {
    let third_column = row.split_whitespace().nth(2);
    third_column.is_some_and(|offset| offset.starts_with("0x"))
}

fn parse_row(row: &str) -> Option<RamBlock> {
    let columns: Vec<&str> = row.split_whitespace().collect();
    let name = (*columns.first()?).to_owned();
    let used = parse_hex(columns.get(4)?)?;
    let address = parse_hex(columns.get(6)?)?;
    address.checked_add(used)?;
    Some(RamBlock {
        block: Block { name, used },
        address,
    })
}

fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text.trim_start_matches("0x"), 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_blocks_is_read() {
        let table = "              Block Name    PSize              Offset               Used              Total                HVA  RO\n\
                     m    4 KiB  0x0000000000000000 0x0000000010000000 0x0000000010000000 0x00007f2a2fe00000  rw\n\
                     microvm.bios    4 KiB  0x0000000010000000 0x0000000000020000 0x0000000000020000 0x00007f2a4fc00000  ro\n";
        let (main, others) = parse_blocks(table).unwrap();
        assert_eq!(
            main.block,
            Block {
                name: "m".into(),
                used: 256 << 20
            }
        );
        assert_eq!(main.address, 0x7f2a2fe00000);
        assert_eq!(others.len(), 1);
        assert!(parse_blocks("nonsense").is_err());
        let (end, large) = (
            table.replace("0x00007f2a2fe00000", "0xffffffffffffffff"),
            table.replace("0x0000000000020000", "0x0000010000000000"),
        );
        assert!(
            parse_blocks(&end).is_err(),
            "the block would exceed the address space"
        );
        assert!(parse_blocks(&large).is_err(), "a firmware block of 1 TiB");
    }

    #[test]
    fn the_memory_of_a_pci_device_is_left_out() {
        let table = "Block Name  PSize  Offset  Used  Total  HVA  RO
                  4 KiB  0x8300000 0x1000000000 0x1000000000 0x7e0000000000  rw
                m 4 KiB  0x0000000 0x0008000000 0x0008000000 0x7fbee1a00000  rw
          pc.bios 4 KiB  0x8000000 0x0000040000 0x0000040000 0x7fbee9c00000  ro";

        let (main, others) = parse_blocks(table).unwrap();

        assert_eq!(main.address, 0x7fbee1a00000);
        let names: Vec<_> = others.iter().map(|ram| &ram.block.name).collect();
        assert_eq!(names, ["pc.bios"]);
    }

    #[test]
    fn a_page_that_is_freed_need_not_be_read_unless_it_is_written_again() {
        let first = Changes {
            freed: vec![],
            written: vec![1..3, 600..601],
        };
        let all = first.then(Changes {
            freed: vec![0..512, 1024..1536],
            written: vec![7..8, 9..10],
        });
        assert_eq!(all.freed, [0..512, 1024..1536]);
        assert_eq!(all.written, [7..8, 9..10, 600..601]);
    }
}
