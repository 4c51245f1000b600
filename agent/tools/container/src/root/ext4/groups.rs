//! Which blocks and inodes of each block group are in use.

use std::{collections::BTreeMap, io, ops::Range};

use super::{
    geometry::{
        BLOCK_BITMAP, FIRST_INODE, FIRST_SLOT, GROUP_BLOCKS, GROUP_INODES, INODE_BITMAP,
        JOURNAL_SLOTS, extents, has_descriptors, has_superblock,
    },
    inode::Inode,
};
use crate::root::{qcow2::Overlay, spool::BLOCK};

pub(super) struct Bitmap {
    bytes: Vec<u8>,
    pub free: u64,
    /// True if the disk does not have this state yet.
    is_dirty: bool,
}

impl Bitmap {
    /// `bits` must be a multiple of 8. The rest of the block counts as used.
    fn new(bits: u64) -> Self {
        let mut bytes = vec![0xff; BLOCK];
        bytes[..bits as usize / 8].copy_from_slice(&vec![0; bits as usize / 8]);
        Self {
            bytes,
            free: bits,
            is_dirty: true,
        }
    }

    fn mark(&mut self, mut bits: Range<u64>, is_used: bool) {
        self.is_dirty = true;
        while bits.start < bits.end {
            let count = (8 - bits.start % 8).min(bits.end - bits.start);
            let mask = (0xff_u8 >> (8 - count)) << (bits.start % 8);
            let byte = &mut self.bytes[bits.start as usize / 8];
            self.free += u64::from(byte.count_ones());
            *byte = if is_used { *byte | mask } else { *byte & !mask };
            self.free -= u64::from(byte.count_ones());
            bits.start += count;
        }
    }
}

pub(super) struct BlockGroup {
    pub blocks: Bitmap,
    pub inodes: Bitmap,
    pub folders: u64,
}

impl BlockGroup {
    pub fn empty(number: u64) -> Self {
        let mut blocks = Bitmap::new(GROUP_BLOCKS);
        let mut inodes = Bitmap::new(GROUP_INODES);
        blocks.mark(
            0..u64::from(has_superblock(number)) + u64::from(has_descriptors(number)),
            true,
        );
        blocks.mark(BLOCK_BITMAP..FIRST_SLOT, true);
        if number == 0 {
            blocks.mark(FIRST_SLOT..FIRST_SLOT + JOURNAL_SLOTS, true);
            inodes.mark(0..FIRST_INODE - 1, true);
        }
        Self {
            blocks,
            inodes,
            folders: 0,
        }
    }
}

/// The groups that have bitmaps on the disk. The kernel computes those of the others when it needs them (`uninit_bg`).
#[derive(Default)]
pub(super) struct BlockGroups(BTreeMap<u64, BlockGroup>);

impl BlockGroups {
    pub fn get(&self, number: u64) -> Option<&BlockGroup> {
        self.0.get(&number)
    }

    pub fn initialize(&mut self, number: u64) -> &mut BlockGroup {
        self.0
            .entry(number)
            .or_insert_with(|| BlockGroup::empty(number))
    }

    /// Marks an inode and its blocks as used or as free.
    pub fn mark(&mut self, inode: Inode, is_folder: bool, is_used: bool) {
        let index = inode.number - 1;
        let group = self.initialize(index / GROUP_INODES);
        let bit = index % GROUP_INODES;
        group.inodes.mark(bit..bit + 1, is_used);
        if is_used {
            group.folders += u64::from(is_folder);
        } else {
            group.folders -= u64::from(is_folder);
        }

        for blocks in extents(inode.allocation.start..inode.allocation.end) {
            let first = blocks.start % GROUP_BLOCKS;
            let group = self.initialize(blocks.start / GROUP_BLOCKS);
            group
                .blocks
                .mark(first..first + blocks.end - blocks.start, is_used);
        }
    }

    /// Writes the bitmaps that have changed.
    pub fn write(&mut self, overlay: &mut Overlay<'_>) -> io::Result<()> {
        for (number, group) in &self.0 {
            for (position, bitmap) in [(BLOCK_BITMAP, &group.blocks), (INODE_BITMAP, &group.inodes)]
            {
                if bitmap.is_dirty {
                    overlay.set_block(number * GROUP_BLOCKS + position, &bitmap.bytes)?;
                }
            }
        }
        self.set_clean();
        Ok(())
    }

    pub fn set_clean(&mut self) {
        for group in self.0.values_mut() {
            group.blocks.is_dirty = false;
            group.inodes.is_dirty = false;
        }
    }
}
