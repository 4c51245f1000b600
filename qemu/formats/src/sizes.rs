//! Sizes of the virtual hardware: pages, the memory slots of a guest that can change its size, and the screen.

use portable::PAGE;

/// Size of a slot. It is the smallest unit of memory that Linux adds and removes.
pub const SLOT_BYTES: u64 = 128 << 20;

/// The offset of a page, or the size of that many pages, bytes.
pub fn bytes(pages: u32) -> u64 {
    u64::from(pages) * PAGE as u64
}

/// Returns the size of QEMU's RAM for a guest with this maximum.
pub fn ram_bytes(max_memory_bytes: u64) -> u64 {
    (max_memory_bytes.div_ceil(SLOT_BYTES) + 1).saturating_mul(SLOT_BYTES)
}

/// QEMU's server shows only this many rows of a screen.
pub const MAX_VNC_ROWS: u32 = 2160;
