//! The superblock, the group descriptors and the journal's header. They depend on the disk's size, or are read at
//! every mount, so only the top file of a disk has them.

use std::io;

use super::{
    fields::Fields as _,
    geometry::{
        BLOCK_BITMAP, DESCRIPTOR_BYTES, FIRST_INODE, GROUP_BLOCKS, GROUP_INODES, INODE_BITMAP,
        INODE_BYTES, INODE_TABLE, JOURNAL_INODE, JOURNAL_SLOTS, META_GROUP, block_of,
        has_descriptors, has_superblock,
    },
    groups::{BlockGroup, BlockGroups},
    hash, inode,
};
use crate::root::{
    qcow2::Overlay,
    spool::{BLOCK, BLOCK_BYTES},
};

const UUID: [u8; 16] = 0x6f1c_52d0_8a3e_4b79_9c45_e07d_21b6_f3a8_u128.to_be_bytes();
/// The time of creation that all disks state: the start of 2020.
const CREATED: u64 = 1_577_836_800;
/// `has_journal`, `ext_attr`, `dir_index`
const COMPATIBLE: u64 = 0x4 | 0x8 | 0x20;
/// `filetype`, `meta_bg`, `extent`, `64bit`, `flex_bg`
const INCOMPATIBLE: u64 = 0x2 | 0x10 | 0x40 | 0x80 | 0x200;
/// `sparse_super`, `large_file`, `huge_file`, `uninit_bg`, `dir_nlink`, `extra_isize`
const READ_ONLY_COMPATIBLE: u64 = 0x1 | 0x2 | 0x8 | 0x10 | 0x20 | 0x40;
/// Flags of a group that has no bitmaps on the disk.
const UNINITIALIZED: u64 = 0x1 | 0x2;
/// Without this flag, the kernel of every fork would write zeros to the group's inode table.
const TABLE_ZEROED: u64 = 0x4;
/// Size of the superblock, and its offset in the first block.
const SUPERBLOCK_BYTES: usize = 1024;

/// The totals of a file system.
#[derive(Default)]
pub(super) struct Summary {
    blocks: u64,
    free_blocks: u64,
    free_inodes: u64,
    descriptors: Vec<[u8; DESCRIPTOR_BYTES]>,
}

impl Summary {
    /// No inode after `last_inode` was ever used.
    pub fn new(groups: &BlockGroups, blocks: u64, last_inode: u64) -> Self {
        let mut summary = Self {
            blocks,
            ..Self::default()
        };
        for number in 0..blocks.div_ceil(GROUP_BLOCKS) {
            match groups.get(number) {
                Some(group) => summary.add(group, TABLE_ZEROED, last_inode),
                None => summary.add(
                    &BlockGroup::empty(number),
                    TABLE_ZEROED | UNINITIALIZED,
                    last_inode,
                ),
            }
        }
        summary
    }

    fn add(&mut self, group: &BlockGroup, flags: u64, last_inode: u64) {
        let number = self.descriptors.len() as u64;
        let never_used = ((number + 1) * GROUP_INODES)
            .saturating_sub(last_inode)
            .min(GROUP_INODES);
        let mut bytes = [0; DESCRIPTOR_BYTES];
        bytes.set32(0x00, number * GROUP_BLOCKS + BLOCK_BITMAP);
        bytes.set32(0x04, number * GROUP_BLOCKS + INODE_BITMAP);
        bytes.set32(0x08, number * GROUP_BLOCKS + INODE_TABLE);
        bytes.set16(0x0c, group.blocks.free);
        bytes.set16(0x0e, group.inodes.free);
        bytes.set16(0x10, group.folders);
        bytes.set16(0x12, flags);
        bytes.set16(0x1c, never_used);
        let checked = [
            &UUID[..],
            &(number as u32).to_le_bytes(),
            &bytes[..0x1e],
            &bytes[0x20..],
        ]
        .concat();
        bytes.set16(0x1e, crc16(&checked).into());

        self.descriptors.push(bytes);
        self.free_blocks += group.blocks.free;
        self.free_inodes += group.inodes.free;
    }

    pub fn write(&self, overlay: &mut Overlay<'_>) -> io::Result<()> {
        let tables: Vec<_> = self.descriptors.as_flattened().chunks(BLOCK).collect();
        for group in 0..self.descriptors.len() as u64 {
            let mut block = group * GROUP_BLOCKS;
            if has_superblock(group) {
                let mut bytes = [0; BLOCK];
                bytes.set_bytes(
                    if group == 0 { SUPERBLOCK_BYTES } else { 0 },
                    &self.superblock(group),
                );
                overlay.set_block(block, &bytes)?;
                block += 1;
            }
            if has_descriptors(group) {
                overlay.set_block(block, tables[(group / META_GROUP) as usize])?;
            }
        }
        overlay.set_block(block_of(0), &journal_header())
    }

    fn superblock(&self, group: u64) -> [u8; SUPERBLOCK_BYTES] {
        let mut bytes = [0; SUPERBLOCK_BYTES];
        bytes.set32(0x00, self.descriptors.len() as u64 * GROUP_INODES);
        bytes.set32(0x04, self.blocks);
        bytes.set32(0x0c, self.free_blocks);
        bytes.set32(0x10, self.free_inodes);
        bytes.set16(0x5a, group);

        bytes.set32(0x18, 2); // s_log_block_size
        bytes.set32(0x1c, 2); // s_log_cluster_size
        bytes.set32(0x20, GROUP_BLOCKS);
        bytes.set32(0x24, GROUP_BLOCKS); // s_clusters_per_group
        bytes.set32(0x28, GROUP_INODES);
        bytes.set32(0x54, FIRST_INODE);
        bytes.set16(0x58, INODE_BYTES as u64);
        bytes.set16(0xfe, DESCRIPTOR_BYTES as u64);
        bytes.set16(0x15c, inode::EXTRA_BYTES); // s_min_extra_isize
        bytes.set16(0x15e, inode::EXTRA_BYTES); // s_want_extra_isize
        bytes[0x174] = 4; // s_log_groups_per_flex

        bytes.set32(0x30, CREATED); // s_wtime
        bytes.set32(0x40, CREATED); // s_lastcheck
        bytes.set32(0x108, CREATED); // s_mkfs_time
        bytes.set16(0x36, 0xffff); // s_max_mnt_count: none
        bytes.set16(0x38, 0xef53); // s_magic
        bytes.set16(0x3a, 1); // s_state: clean
        bytes.set16(0x3c, 1); // s_errors: continue
        bytes.set32(0x4c, 1); // s_rev_level
        bytes.set32(0x5c, COMPATIBLE);
        bytes.set32(0x60, INCOMPATIBLE);
        bytes.set32(0x64, READ_ONLY_COMPATIBLE);
        bytes.set_bytes(0x68, &UUID);
        bytes.set32(0x100, 0x4 | 0x8); // s_default_mount_opts: user_xattr, acl

        bytes.set_bytes(0xec, hash::SEED.map(u32::to_le_bytes).as_flattened());
        bytes[0xfc] = hash::HALF_MD4;
        bytes.set32(0x160, 0x2); // s_flags: the hash takes bytes as unsigned

        bytes.set32(0xe0, JOURNAL_INODE);
        bytes[0xfd] = 1; // s_jnl_backup_type: the inode's map and size follow
        bytes.set_bytes(0x10c, &inode::of_journal()[inode::MAP]);
        bytes.set32(0x14c, JOURNAL_SLOTS * BLOCK_BYTES);
        bytes
    }
}

/// The first block of an empty journal. Its numbers are big-endian.
fn journal_header() -> [u8; BLOCK] {
    let mut bytes = [0; BLOCK];
    for (offset, value) in [
        (0x00, 0xc03b_3998), // h_magic
        (0x04, 4),           // h_blocktype: superblock of version 2
        (0x0c, BLOCK_BYTES),
        (0x10, JOURNAL_SLOTS),
        (0x14, 1), // s_first
        (0x18, 1), // s_sequence
        (0x40, 1), // s_nr_users
    ] {
        bytes.set_bytes(offset, &(value as u32).to_be_bytes());
    }
    bytes.set_bytes(0x30, &UUID);
    bytes
}

fn crc16(bytes: &[u8]) -> u16 {
    let mut crc = 0xffff;
    for byte in bytes {
        crc ^= u16::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ ((crc & 1) * 0xa001);
        }
    }
    crc
}
