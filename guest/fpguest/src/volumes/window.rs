//! Reads large replies from the [window](fp_guest::volume::port) on the disk for layers.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
};

use fp_guest::{
    layers,
    volume::port::{BLOCK_BYTES, Route, SLOTS, WINDOW_START, slot_start},
};
use rustix::mm::{Advice, madvise};

/// In huge pages, a slot is one or two pieces of memory, and takes one request to the disk.
const HUGE_PAGE_BYTES: usize = 2 << 20;
const COPY_BYTES: usize = position(SLOTS).next_multiple_of(HUGE_PAGE_BYTES);

/// A slot that the host has filled.
#[derive(Debug, Clone, Copy)]
pub struct FilledSlot {
    pub number: u8,
    pub length: usize,
    pub route: Route,
}

impl FilledSlot {
    fn range(&self) -> Range<usize> {
        let start = position(self.number);
        start..start + self.length
    }
}

pub struct Window {
    disk: File,
    session: u64,
    /// Contains a copy of the window, in aligned huge pages.
    memory: Vec<u8>,
}

impl Window {
    pub fn open(session: u64) -> io::Result<Self> {
        let name = layers::find_disk()?.ok_or(io::ErrorKind::NotFound)?;
        let disk = File::options()
            .read(true)
            .custom_flags(libc::O_DIRECT)
            .open(Path::new("/dev").join(name))?;

        let mut memory = vec![0; COPY_BYTES + HUGE_PAGE_BYTES];
        let copy = aligned(&mut memory);
        // SAFETY: the range belongs to `memory`, and this advice does not change its content.
        let _optional =
            unsafe { madvise(copy.as_mut_ptr().cast(), copy.len(), Advice::LinuxHugepage) };

        let mut window = Self {
            disk,
            session,
            memory,
        };
        window.check_session()?;
        Ok(window)
    }

    /// Returns the content of each slot. Fails if the window is not that of the session.
    ///
    /// One read covers all slots and what lies between them: a wait for the disk costs more than the host's copy.
    pub fn read(&mut self, slots: &[FilledSlot]) -> io::Result<Vec<&[u8]>> {
        let ranges = slots.iter().map(FilledSlot::range);
        let start = ranges.clone().map(|range| range.start).min().unwrap_or(0);
        let end = ranges.clone().map(|range| range.end).max().unwrap_or(0);
        self.refresh(start..end.next_multiple_of(BLOCK_BYTES))?;

        // After the data: the guest may have been forked or moved at any moment.
        self.check_session()?;

        let copy = &*aligned(&mut self.memory);
        Ok(ranges.map(|range| &copy[range]).collect())
    }

    fn check_session(&mut self) -> io::Result<()> {
        self.refresh(0..BLOCK_BYTES)?;
        if !aligned(&mut self.memory).starts_with(&self.session.to_le_bytes()) {
            return Err(io::Error::other("the window belongs to another session"));
        }
        Ok(())
    }

    fn refresh(&mut self, range: Range<usize>) -> io::Result<()> {
        let offset = WINDOW_START + range.start as u64;
        self.disk
            .read_exact_at(&mut aligned(&mut self.memory)[range], offset)
    }
}

/// Returns the position of a slot in the window.
const fn position(slot: u8) -> usize {
    (slot_start(slot) - WINDOW_START) as usize
}

fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
    &mut memory[start..][..COPY_BYTES]
}
