//! System calls and processor instructions of the test programs that have no safe wrapper.

use std::arch::x86_64::_rdtsc;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::ptr::{self, NonNull};

use rustix::mm::{
    Advice, MapFlags, MsyncFlags, ProtFlags, madvise, mlock, mmap, mmap_anonymous, msync,
};
use rustix::time::{ClockId, clock_gettime};
use test_guest::pages::PAGE_SIZE;

/// Locked, page-aligned pages of anonymous memory. They are zeroed at first and stay mapped until
/// the process ends.
pub struct LockedPages {
    start: NonNull<u8>,
    len: usize,
}

impl LockedPages {
    /// Maps `count` pages and locks them into memory.
    ///
    /// # Errors
    /// Fails if the kernel refuses, most likely because the limit for locked memory is too low.
    pub fn new(count: usize) -> io::Result<Self> {
        let len = count * PAGE_SIZE;
        let (protection, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE);
        // SAFETY: a new anonymous mapping at an address that the kernel chooses affects no other
        // memory.
        let start = unsafe { mmap_anonymous(ptr::null_mut(), len, protection, flags) }?;
        // Use small pages only: merging them into huge pages would leave old copies in guest
        // memory.
        // SAFETY: `start` and `len` describe the mapping above, and the advice does not change its
        // content.
        match unsafe { madvise(start, len, Advice::LinuxNoHugepage) } {
            // The kernel does not support huge pages.
            Err(rustix::io::Errno::INVAL) | Ok(()) => {}
            Err(error) => return Err(error.into()),
        }
        // SAFETY: `start` and `len` describe the mapping above.
        unsafe { mlock(start, len) }?;
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { start, len })
    }

    /// Returns page `index`.
    pub fn page(&mut self, index: usize) -> &mut [u8] {
        &mut self.bytes()[index * PAGE_SIZE..][..PAGE_SIZE]
    }

    /// Returns the bytes of all pages.
    pub fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the mapping has `len` readable and writable bytes, is never unmapped, and is
        // borrowed only through `&mut self`.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.len) }
    }
}

// SAFETY: the mapping belongs to this value alone and is not bound to a thread.
unsafe impl Send for LockedPages {}

/// A shared mapping of a file, which stays until the process ends. An access behind the file's last page ends the
/// process.
pub struct SharedMapping {
    start: *mut u8,
    len: usize,
}

impl SharedMapping {
    pub fn new(file: &File, len: usize) -> io::Result<Self> {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping at an address that the kernel chooses affects no other memory.
        let start = unsafe { mmap(ptr::null_mut(), len, protection, MapFlags::SHARED, file, 0) }?;
        Ok(Self {
            start: start.cast(),
            len,
        })
    }

    pub fn fill(&mut self, range: Range<usize>, byte: u8) {
        assert!(range.start <= range.end && range.end <= self.len);
        // SAFETY: the range is within the mapping, to which no reference exists.
        unsafe { self.start.add(range.start).write_bytes(byte, range.len()) };
    }

    pub fn copy(&self, range: Range<usize>) -> Vec<u8> {
        assert!(range.start <= range.end && range.end <= self.len);
        // SAFETY: the range is within the mapping, and this program does not change the file during the copy.
        unsafe { std::slice::from_raw_parts(self.start.add(range.start), range.len()) }.to_vec()
    }

    pub fn sync(&self) -> io::Result<()> {
        // SAFETY: `start` and `len` describe the mapping.
        Ok(unsafe { msync(self.start.cast(), self.len, MsyncFlags::SYNC) }?)
    }
}

/// Writes `value` in little-endian order to the start of `bytes`, with a single store that becomes
/// visible after all earlier stores. `bytes` must be aligned to eight bytes.
pub fn publish_u64(bytes: &mut [u8], value: u64) {
    assert!(bytes.len() >= 8 && bytes.as_ptr().addr().is_multiple_of(8));
    let word = bytes.as_mut_ptr().cast::<u64>();
    // SAFETY: the assertion above checked that these are eight aligned bytes, and this borrow owns
    // them.
    let word = unsafe { std::sync::atomic::AtomicU64::from_ptr(word) };
    word.store(value.to_le(), std::sync::atomic::Ordering::Release);
}

/// Returns the time since the guest's boot in nanoseconds.
pub fn since_boot_ns() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    (now.tv_sec as u64) * 1_000_000_000 + now.tv_nsec as u64
}

/// Returns the low half of the processor's time stamp counter.
pub fn tsc_low() -> u32 {
    // SAFETY: every x86-64 processor has the instruction.
    let ticks = unsafe { _rdtsc() };
    ticks as u32
}
