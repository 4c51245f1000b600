//! Estimates of the host memory that a VM needs for itself.

/// Private memory of a newly started fork, in bytes: QEMU's heap and buffers, and the pages from the stream. Measured:
/// 11 to 13 MiB under emulation.
pub const CHILD_BYTES: u64 = 16 << 20;

/// Memory that QEMU takes in addition to guest memory, in bytes.
pub const QEMU_BYTES: u64 = 64 << 20;

/// Stream size that [`CHILD_BYTES`] already covers, in bytes.
const SMALL_STREAM: u64 = 4 << 20;

/// Memory of a booted VM in bytes. Its guest will eventually touch all of its memory.
pub fn memory_of_boot(memory_bytes: u64) -> u64 {
    memory_bytes.saturating_add(QEMU_BYTES)
}

/// Private memory of a new fork in bytes. Pages from the stream are private; the base is shared. Pages that the guest
/// writes later are not estimated here: the node measures them.
pub fn memory_of_fork(memory_bytes: u64, stream_bytes: u64) -> u64 {
    let brought = stream_bytes.saturating_sub(SMALL_STREAM);
    CHILD_BYTES
        .saturating_add(brought)
        .min(memory_of_boot(memory_bytes))
}

/// Private memory in bytes that a guest writes as soon as its memory grows: Linux has 64 bytes for each new page.
pub(crate) fn memory_of_growth(before_bytes: u64, after_bytes: u64) -> u64 {
    after_bytes.saturating_sub(before_bytes) / 64
}
