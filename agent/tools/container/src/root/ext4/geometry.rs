//! Where things are on the disk. No position depends on the disk's size, so the disk grows without moving anything.
//!
//! Each block group begins with room for a superblock and for group descriptors (`meta_bg`), its two bitmaps and its
//! inode table. The remaining blocks of all groups are numbered without gaps, as *slots*.

use std::{iter, ops::Range};

pub(super) const GROUP_BLOCKS: u64 = 32768;
/// One inode for 16 KiB, as mke2fs chooses by default.
pub(super) const GROUP_INODES: u64 = 8192;
pub(super) const INODE_BYTES: usize = 256;
pub(super) const BLOCK_INODES: u64 = 16;
pub(super) const DESCRIPTOR_BYTES: usize = 64;
/// Number of groups whose descriptors share a block.
pub(super) const META_GROUP: u64 = 64;

// Positions in a group.
pub(super) const BLOCK_BITMAP: u64 = 2;
pub(super) const INODE_BITMAP: u64 = 3;
pub(super) const INODE_TABLE: u64 = 4;
pub(super) const FIRST_SLOT: u64 = INODE_TABLE + GROUP_INODES / BLOCK_INODES;

const GROUP_SLOTS: u64 = GROUP_BLOCKS - FIRST_SLOT;
/// About 4 TiB. QEMU opens no qcow2 file of more than 8 TiB with clusters of one block.
pub(super) const MAX_SLOTS: u64 = 1 << 30;
/// The journal has the first 32 MiB.
pub(super) const JOURNAL_SLOTS: u64 = 8192;

pub(super) const ROOT_INODE: u64 = 2;
pub(super) const JOURNAL_INODE: u64 = 8;
/// The inodes before this one are reserved.
pub(super) const FIRST_INODE: u64 = 11;

pub(super) fn block_of(slot: u64) -> u64 {
    slot / GROUP_SLOTS * GROUP_BLOCKS + FIRST_SLOT + slot % GROUP_SLOTS
}

/// Returns the blocks of `slots`: one range for each group.
pub(super) fn extents(mut slots: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    iter::from_fn(move || {
        let count = (slots.end - slots.start).min(GROUP_SLOTS - slots.start % GROUP_SLOTS);
        let first = block_of(slots.start);
        slots.start += count;
        (count > 0).then_some(first..first + count)
    })
}

/// Returns the blocks of the smallest disk with this many slots and inodes. It has only whole groups.
pub(super) fn disk_blocks(slots: u64, inodes: u64) -> u64 {
    slots
        .div_ceil(GROUP_SLOTS)
        .max(inodes.div_ceil(GROUP_INODES))
        * GROUP_BLOCKS
}

/// True for group 0 and the powers of 3, 5 and 7 (`sparse_super`).
pub(super) fn has_superblock(group: u64) -> bool {
    group == 0
        || [3_u64, 5, 7]
            .iter()
            .any(|base| base.pow(group.ilog(*base)) == group)
}

pub(super) fn has_descriptors(group: u64) -> bool {
    [0, 1, META_GROUP - 1].contains(&(group % META_GROUP))
}
