//! Reads large replies from the [window](fp_guest::volume::port) on the disk for layers.

use std::{
    fs::File,
    io,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
};

use fp_guest::{
    layers,
    volume::port::{BLOCK_BYTES, SLOT_BYTES, WINDOW_START, slot_start},
};
use rustix::mm::{Advice, madvise};

/// In a huge page, a slot is one piece of memory, and takes one request to the disk.
const HUGE_PAGE_BYTES: usize = 2 << 20;

pub struct Window {
    disk: File,
    session: u64,
    /// Contains an aligned huge page.
    memory: Vec<u8>,
}

impl Window {
    pub fn open(session: u64) -> io::Result<Self> {
        let name = layers::find_disk()?.ok_or(io::ErrorKind::NotFound)?;
        let disk = File::options()
            .read(true)
            .custom_flags(libc::O_DIRECT)
            .open(Path::new("/dev").join(name))?;

        let mut memory = vec![0; 2 * HUGE_PAGE_BYTES];
        let page = huge_page(&mut memory);
        // SAFETY: the range belongs to `memory`, and this advice does not change its content.
        let _optional =
            unsafe { madvise(page.as_mut_ptr().cast(), page.len(), Advice::LinuxHugepage) };

        let mut window = Self {
            disk,
            session,
            memory,
        };
        window.read(0, 0)?;
        Ok(window)
    }

    /// Fails if the window is not that of the session.
    pub fn read(&mut self, slot: u8, length: usize) -> io::Result<&[u8]> {
        let (data, stamp) = huge_page(&mut self.memory).split_at_mut(SLOT_BYTES);
        self.disk.read_exact_at(
            &mut data[..length.next_multiple_of(BLOCK_BYTES)],
            slot_start(slot),
        )?;

        // After the data: the guest may have been forked or moved at any moment.
        self.disk
            .read_exact_at(&mut stamp[..BLOCK_BYTES], WINDOW_START)?;
        if !stamp.starts_with(&self.session.to_le_bytes()) {
            return Err(io::Error::other("the window belongs to another session"));
        }
        Ok(&data[..length])
    }
}

fn huge_page(memory: &mut [u8]) -> &mut [u8] {
    let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
    &mut memory[start..][..HUGE_PAGE_BYTES]
}
