//! The blocks of a folder. A folder that needs more than one gets an index (`dir_index`).

use std::io;

use rustix::fs::FileType;

use super::{fields::Fields as _, hash};
use crate::{
    archive::invalid,
    root::spool::{BLOCK, BLOCK_BYTES},
};

/// Where the index entries begin in the first block, and in a block of the second level.
const ROOT_INDEX: usize = 32;
const NODE_INDEX: usize = 8;
const INDEX_ENTRY_BYTES: usize = 8;
const ROOT_ENTRIES: usize = (BLOCK - ROOT_INDEX) / INDEX_ENTRY_BYTES;
const NODE_ENTRIES: usize = (BLOCK - NODE_INDEX) / INDEX_ENTRY_BYTES;

#[derive(Clone, Copy)]
pub(super) struct FolderEntry<'a> {
    pub name: &'a [u8],
    pub inode: u64,
    pub file_type: FileType,
}

impl FolderEntry<'_> {
    fn bytes(&self) -> usize {
        8 + self.name.len().next_multiple_of(4)
    }

    fn type_code(&self) -> u8 {
        match self.file_type {
            FileType::Unknown => 0,
            FileType::RegularFile => 1,
            FileType::Directory => 2,
            FileType::CharacterDevice => 3,
            FileType::BlockDevice => 4,
            FileType::Fifo => 5,
            FileType::Socket => 6,
            FileType::Symlink => 7,
        }
    }
}

/// A block of the folder, and the lowest hash in or below it.
struct IndexEntry {
    hash: u32,
    block: usize,
}

/// Returns the content of a folder. `entries` begins with `.` and `..`.
pub(super) fn content(entries: &mut [FolderEntry<'_>]) -> io::Result<Vec<u8>> {
    if fitting(entries) == entries.len() {
        return Ok(leaf(entries).to_vec());
    }

    let (dots, names) = entries.split_at_mut(2);
    let mut blocks = vec![leaf(dots)];
    let mut index = add_leaves(&mut blocks, names);
    let has_nodes = index.len() > ROOT_ENTRIES;
    if has_nodes {
        index = index
            .chunks(NODE_ENTRIES)
            .map(|leaves| add_node(&mut blocks, leaves))
            .collect();
    }
    if index.len() > ROOT_ENTRIES {
        return Err(invalid("a directory has more entries than ext4 allows"));
    }

    // hash_version, info_length, indirect_levels
    blocks[0].set_bytes(ROOT_INDEX - 4, &[hash::HALF_MD4, 8, has_nodes.into()]);
    set_index(&mut blocks[0][ROOT_INDEX..], &index);
    Ok(blocks.into_flattened())
}

/// Returns how many of the first entries fit into a block.
fn fitting(entries: &[FolderEntry<'_>]) -> usize {
    let mut bytes = 0;
    for (count, entry) in entries.iter().enumerate() {
        bytes += entry.bytes();
        if bytes > BLOCK {
            return count;
        }
    }
    entries.len()
}

fn leaf(entries: &[FolderEntry<'_>]) -> [u8; BLOCK] {
    let mut block = [0; BLOCK];
    let mut offset = 0;
    for (count, entry) in (1..).zip(entries) {
        let length = if count == entries.len() {
            BLOCK - offset
        } else {
            entry.bytes()
        };
        block.set32(offset, entry.inode);
        block.set16(offset + 4, length as u64);
        block.set_bytes(offset + 6, &[entry.name.len() as u8, entry.type_code()]);
        block.set_bytes(offset + 8, entry.name);
        offset += length;
    }
    block
}

fn add_leaves(blocks: &mut Vec<[u8; BLOCK]>, entries: &mut [FolderEntry<'_>]) -> Vec<IndexEntry> {
    entries.sort_by_cached_key(|entry| hash::of_name(entry.name));

    let mut index = Vec::new();
    let mut start = 0;
    while start < entries.len() {
        let hash = hash::of_name(entries[start].name);
        // The lowest bit says that the previous leaf has names with this hash, too.
        let is_continued = start > 0 && hash::of_name(entries[start - 1].name) == hash;
        index.push(IndexEntry {
            hash: hash | u32::from(is_continued),
            block: blocks.len(),
        });

        let end = start + fitting(&entries[start..]);
        blocks.push(leaf(&entries[start..end]));
        start = end;
    }
    index
}

fn add_node(blocks: &mut Vec<[u8; BLOCK]>, leaves: &[IndexEntry]) -> IndexEntry {
    let mut block = [0; BLOCK];
    // The index hides in an unused entry that covers the block.
    block.set16(4, BLOCK_BYTES);
    set_index(&mut block[NODE_INDEX..], leaves);
    blocks.push(block);
    IndexEntry {
        hash: leaves[0].hash,
        block: blocks.len() - 1,
    }
}

fn set_index(space: &mut [u8], index: &[IndexEntry]) {
    for (bytes, entry) in space.chunks_mut(INDEX_ENTRY_BYTES).zip(index) {
        bytes.set32(0, entry.hash.into());
        bytes.set32(4, entry.block as u64);
    }

    // The limit and the count take the place of the first hash.
    space.set16(0, (space.len() / INDEX_ENTRY_BYTES) as u64);
    space.set16(2, index.len() as u64);
}
