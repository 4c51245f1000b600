//! Inodes and their extent trees.

use std::{io, ops::Range, os::unix::ffi::OsStrExt as _};

use super::{
    fields::Fields as _,
    geometry::{INODE_BYTES, JOURNAL_SLOTS, MAX_SLOTS, block_of, extents},
};
use crate::{
    archive::invalid,
    root::{
        spool::{BLOCK_BYTES, Content},
        tree::{MAX_HARD_LINKS, Node, NodeKind},
    },
};

/// `i_block`: has the root of the extent tree, a short link's target, or a device's numbers.
pub(super) const MAP: Range<usize> = 0x28..0x64;
/// Bytes that are used after the first 128.
pub(super) const EXTRA_BYTES: u64 = 32;

const EXTENT_MAGIC: u64 = 0xf30a;
/// Size of the header of an extent tree's node, and of each entry.
const EXTENT_BYTES: usize = 12;
const ROOT_EXTENTS: usize = 4;
const LEAF_EXTENTS: usize = 340;
/// 160 GiB, which fit into an extent tree with one level of leaves.
const MAX_FILE_BLOCKS: u64 = 160 << 18;
const INDEX_FLAG: u64 = 0x1000;
const EXTENTS_FLAG: u64 = 0x8_0000;
/// The last second that ext4 can store, in the year 2446.
const MAX_TIME: u64 = (3 << 32) + (1 << 31) - 1;

/// The slots of a node: first its content, then the leaves of its extent tree, then its extended attributes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::root) struct Allocation {
    pub start: u64,
    pub content_blocks: u64,
    pub(super) end: u64,
}

impl Allocation {
    pub fn new(node: &Node, start: u64, content_blocks: u64) -> io::Result<Self> {
        if content_blocks > MAX_FILE_BLOCKS {
            return Err(invalid("a file is larger than 160 GiB"));
        }
        if start > MAX_SLOTS - content_blocks {
            return Err(invalid("the layers have more than 4 TiB"));
        }

        let leaves = match extents(start..start + content_blocks).count() {
            ..=ROOT_EXTENTS => 0,
            count => count.div_ceil(LEAF_EXTENTS) as u64,
        };
        let end = start + content_blocks + leaves + u64::from(!node.attributes.is_empty());
        Ok(Self {
            start,
            content_blocks,
            end,
        })
    }

    pub(super) fn first_leaf(self) -> u64 {
        self.start + self.content_blocks
    }

    pub(super) fn extent_tree(self) -> ExtentTree {
        let mut entries = Vec::new();
        let mut in_file = 0;
        for blocks in extents(self.start..self.first_leaf()) {
            let mut entry = [0; EXTENT_BYTES];
            entry.set32(0, in_file);
            entry.set16(4, blocks.end - blocks.start);
            entry.set32(8, blocks.start);
            entries.push(entry);
            in_file += blocks.end - blocks.start;
        }
        if entries.len() <= ROOT_EXTENTS {
            return ExtentTree {
                root: extent_node(&entries, ROOT_EXTENTS, 0),
                leaves: Vec::new(),
            };
        }

        let mut index = Vec::new();
        let mut leaves = Vec::new();
        for (slot, leaf) in (self.first_leaf()..).zip(entries.chunks(LEAF_EXTENTS)) {
            let mut entry = [0; EXTENT_BYTES];
            entry.set_bytes(0, &leaf[0][..4]);
            entry.set32(4, block_of(slot));
            index.push(entry);
            leaves.push(extent_node(leaf, LEAF_EXTENTS, 0));
        }
        ExtentTree {
            root: extent_node(&index, ROOT_EXTENTS, 1),
            leaves,
        }
    }
}

pub(super) struct ExtentTree {
    root: Vec<u8>,
    pub leaves: Vec<Vec<u8>>,
}

fn extent_node(entries: &[[u8; EXTENT_BYTES]], limit: usize, depth: u64) -> Vec<u8> {
    let mut node = vec![0; EXTENT_BYTES];
    node.set16(0, EXTENT_MAGIC);
    node.set16(2, entries.len() as u64);
    node.set16(4, limit as u64);
    node.set16(6, depth);
    node.extend_from_slice(entries.as_flattened());
    node
}

/// How the file system stores a node of the tree.
#[derive(Clone, Copy, Default)]
pub(in crate::root) struct Inode {
    pub number: u64,
    /// 0 if the node is not on the disk.
    pub links: u64,
    pub allocation: Allocation,
}

impl Inode {
    pub(super) fn encode(self, node: &Node) -> [u8; INODE_BYTES] {
        let Allocation {
            start,
            content_blocks,
            end,
        } = self.allocation;
        let size = match &node.kind {
            NodeKind::File(content) => content.size,
            NodeKind::Link(target) => target.as_os_str().len() as u64,
            _ => content_blocks * BLOCK_BYTES,
        };
        let mut bytes = [0; INODE_BYTES];
        // Linux and macOS have the same bits for the types of files, in integers of different sizes.
        bytes.set16(
            0x00,
            u64::from(node.kind.file_type().as_raw_mode()) | u64::from(node.mode),
        );
        bytes.set32(0x04, size);
        bytes.set32(0x6c, size >> 32);
        // 1 stands for more subfolders than the field can count (`dir_nlink`).
        bytes.set16(
            0x1a,
            if self.links > MAX_HARD_LINKS {
                1
            } else {
                self.links
            },
        );
        bytes.set32(0x1c, (end - start) * BLOCK_BYTES / 512); // i_blocks
        bytes.set16(0x80, EXTRA_BYTES);
        if !node.attributes.is_empty() {
            bytes.set32(0x68, block_of(end - 1)); // i_file_acl
        }

        bytes.set16(0x02, node.uid.into());
        bytes.set16(0x78, (node.uid >> 16).into());
        bytes.set16(0x18, node.gid.into());
        bytes.set16(0x7a, (node.gid >> 16).into());

        // atime, ctime, mtime and crtime: signed seconds, and the number of their overflows.
        let time = node.modified.min(MAX_TIME);
        for (seconds, epoch) in [(0x08, 0x8c), (0x0c, 0x84), (0x10, 0x88), (0x90, 0x94)] {
            bytes.set32(seconds, time);
            bytes.set32(epoch, (time + (1 << 31)) >> 32);
        }

        self.set_map(&node.kind, &mut bytes);
        bytes
    }

    fn set_map(self, kind: &NodeKind, bytes: &mut [u8]) {
        match kind {
            NodeKind::Pipe => {}
            NodeKind::Device {
                major: major @ ..256,
                minor: minor @ ..256,
                ..
            } => {
                bytes.set32(MAP.start, ((major << 8) | minor).into());
            }
            NodeKind::Device { major, minor, .. } => {
                bytes.set32(
                    MAP.start + 4,
                    ((minor & 0xff) | (major << 8) | ((minor & !0xff) << 12)).into(),
                );
            }
            NodeKind::Link(target) if target.as_os_str().len() < MAP.len() => {
                bytes.set_bytes(MAP.start, target.as_os_str().as_bytes());
            }
            NodeKind::Link(_) | NodeKind::File(_) | NodeKind::Folder(_) => {
                let is_indexed = kind.is_folder() && self.allocation.content_blocks > 1;
                bytes.set32(0x20, EXTENTS_FLAG | if is_indexed { INDEX_FLAG } else { 0 });
                bytes.set_bytes(MAP.start, &self.allocation.extent_tree().root);
            }
        }
    }
}

pub(super) fn of_journal() -> [u8; INODE_BYTES] {
    let content = Content {
        size: JOURNAL_SLOTS * BLOCK_BYTES,
        runs: Vec::new(),
    };
    let allocation = Allocation {
        start: 0,
        content_blocks: JOURNAL_SLOTS,
        end: JOURNAL_SLOTS,
    };
    let inode = Inode {
        links: 1,
        allocation,
        ..Inode::default()
    };
    inode.encode(&Node::new(NodeKind::File(content), 0o600))
}
