//! Writes the changes of a tree as the changed blocks of an ext4 file system (Documentation/filesystems/ext4 in Linux).
//!
//! Every block of metadata follows from the tree and its [`Inode`]s, so lower disk layers are never read. Slots and
//! inode numbers are given out in order, and only once: a changed folder moves to new slots. So a new slot always reads
//! as zeros, and equal input gives equal bytes on every machine.
//!
//! e2fsprogs cannot replace this. Its programs and library need the lower layers as a disk, do not tell which blocks
//! they changed, and write bytes that depend on their version. The tests check all results with its `e2fsck`.

mod attributes;
mod directory;
mod fields;
mod geometry;
mod groups;
mod hash;
mod inode;
mod superblock;

use std::{collections::BTreeSet, io, mem, os::unix::ffi::OsStrExt as _, path::PathBuf};

pub(super) use self::{
    attributes::attribute_block,
    inode::{Allocation, Inode},
};
use self::{
    directory::FolderEntry,
    geometry::{
        BLOCK_INODES, FIRST_INODE, GROUP_BLOCKS, GROUP_INODES, INODE_BYTES, INODE_TABLE,
        JOURNAL_INODE, JOURNAL_SLOTS, MAX_SLOTS, ROOT_INODE, block_of, extents,
    },
    groups::BlockGroups,
    superblock::Summary,
};
use super::{
    qcow2::{BlockSource, Overlay},
    spool::{BLOCK_BYTES, Content},
    tree::{Children, Id, Node, NodeKind, ROOT, STASH, Tree},
};
use crate::archive::invalid;

/// The kernel keeps up to this many free blocks for itself.
const KERNEL_RESERVE: u64 = 4096;

pub(super) struct FileSystem {
    /// By the id of their node.
    pub inodes: Vec<Inode>,
    /// The nodes that ever had an inode, in the order of its number. A node's index here is its *rank*.
    ranked: Vec<Id>,
    next_slot: u64,
    groups: BlockGroups,
}

impl FileSystem {
    pub fn new() -> Self {
        let mut empty = Self {
            inodes: vec![Inode::default(); 2],
            ranked: Vec::new(),
            next_slot: JOURNAL_SLOTS,
            groups: BlockGroups::default(),
        };
        empty.assign_number(ROOT);
        empty.assign_number(STASH);
        empty
    }

    pub fn rank(&self, id: Id) -> u64 {
        self.inodes[id].number.saturating_sub(FIRST_INODE - 1)
    }

    fn assign_number(&mut self, id: Id) {
        self.ranked.push(id);
        self.inodes[id].number = if id == ROOT {
            ROOT_INODE
        } else {
            self.last_inode()
        };
    }

    fn last_inode(&self) -> u64 {
        FIRST_INODE + self.ranked.len() as u64 - 2
    }

    /// Notes an inode that a lower disk layer has written. `id` is its rank, and at most the next one.
    pub fn restore(
        &mut self,
        id: Id,
        is_folder: bool,
        links: u64,
        allocation: Allocation,
    ) -> io::Result<()> {
        if id == self.inodes.len() {
            self.inodes.push(Inode::default());
            self.assign_number(id);
        }

        if links > 0
            && allocation.start != self.next_slot
            && allocation != self.inodes[id].allocation
        {
            return Err(invalid("the blocks of a file are out of order"));
        }
        self.replace(id, is_folder, links, allocation);
        Ok(())
    }

    /// Ends the calls of [`Self::restore`]. Fails if the inodes do not fit the tree.
    pub fn finish_restore(&mut self, tree: &Tree) -> io::Result<()> {
        self.groups.set_clean();
        if self
            .inodes
            .iter()
            .map(|inode| inode.links)
            .ne(tree.census()?.links)
        {
            return Err(invalid("the numbers of links are wrong"));
        }
        Ok(())
    }

    fn replace(&mut self, id: Id, is_folder: bool, links: u64, allocation: Allocation) {
        let inode = &mut self.inodes[id];
        if inode.links > 0 {
            self.groups.mark(*inode, is_folder, false);
        }
        inode.links = links;
        inode.allocation = allocation;
        if links > 0 {
            self.groups.mark(*inode, is_folder, true);
        }
        self.next_slot = self.next_slot.max(allocation.end);
    }

    /// Writes the nodes that have changed since the last call. Returns them by rank, also the deleted ones.
    pub fn update(&mut self, tree: &mut Tree, overlay: &mut Overlay<'_>) -> io::Result<Vec<Id>> {
        let census = tree.census()?;
        let changed_folders = mem::take(&mut tree.changed_folders);
        let changed_inodes = mem::take(&mut tree.changed_inodes);
        self.inodes.resize(tree.nodes.len(), Inode::default());
        for id in census.order {
            if self.inodes[id].number == 0 {
                self.assign_number(id);
            }
        }

        let mut changed = self.ranked.clone();
        changed.retain(|id| {
            self.inodes[*id].links != census.links[*id]
                || changed_folders.contains(id)
                || changed_inodes.contains(id)
        });
        for id in changed.iter().copied() {
            let is_folder = tree.nodes[id].kind.is_folder();
            let links = census.links[id];
            let old = self.inodes[id];
            if !changed_folders.contains(&id) && old.links > 0 && links > 0 {
                self.inodes[id].links = links;
                continue;
            }

            // Otherwise a guest could read deleted files on its disk, and copies of the disk would contain them.
            for blocks in extents(old.allocation.start..old.allocation.end) {
                overlay.set(blocks, BlockSource::Zeros);
            }
            let allocation = match links {
                0 => Allocation::default(),
                _ => self.write_node(tree, id, census.parents[id], overlay)?,
            };
            self.replace(id, is_folder, links, allocation);
        }

        self.write_inodes(tree, &changed, overlay)?;
        Ok(changed)
    }

    fn write_node(
        &self,
        tree: &Tree,
        id: Id,
        parent: Id,
        overlay: &mut Overlay<'_>,
    ) -> io::Result<Allocation> {
        let node = &tree.nodes[id];
        let bytes = match &node.kind {
            NodeKind::File(content) => return self.write_blocks(node, content, overlay),
            NodeKind::Folder(children) => {
                directory::content(&mut self.entries(tree, id, parent, children))?
            }
            NodeKind::Link(target) if target.as_os_str().len() >= inode::MAP.len() => {
                target.as_os_str().as_bytes().to_vec()
            }
            NodeKind::Link(_) | NodeKind::Pipe | NodeKind::Device { .. } => Vec::new(),
        };
        let content = overlay.spool.store(&mut &*bytes)?;
        self.write_blocks(node, &content, overlay)
    }

    fn entries<'a>(
        &self,
        tree: &Tree,
        id: Id,
        parent: Id,
        children: &'a Children,
    ) -> Vec<FolderEntry<'a>> {
        [(&b"."[..], id), (&b".."[..], parent)]
            .into_iter()
            .chain(
                children
                    .iter()
                    .map(|(name, child)| (name.as_bytes(), child.id)),
            )
            .map(|(name, id)| FolderEntry {
                name,
                inode: self.inodes[id].number,
                file_type: tree.nodes[id].kind.file_type(),
            })
            .collect()
    }

    /// Writes the blocks of a node to the next slots.
    fn write_blocks(
        &self,
        node: &Node,
        content: &Content,
        overlay: &mut Overlay<'_>,
    ) -> io::Result<Allocation> {
        let allocation = Allocation::new(node, self.next_slot, content.size.div_ceil(BLOCK_BYTES))?;
        for run in &content.runs {
            let first = allocation.start + run.in_file;
            let mut in_spool = run.in_spool;
            for blocks in extents(first..first + run.count) {
                overlay.set(blocks.clone(), BlockSource::Spool(in_spool));
                in_spool += blocks.end - blocks.start;
            }
        }

        for (slot, leaf) in (allocation.first_leaf()..).zip(allocation.extent_tree().leaves) {
            overlay.set_block(block_of(slot), &leaf)?;
        }
        if !node.attributes.is_empty() {
            overlay.set_block(
                block_of(allocation.end - 1),
                &attribute_block(&node.attributes)?,
            )?;
        }
        Ok(allocation)
    }

    /// Writes the blocks of the inode tables that have a changed node.
    fn write_inodes(
        &self,
        tree: &Tree,
        changed: &[Id],
        overlay: &mut Overlay<'_>,
    ) -> io::Result<()> {
        let blocks: BTreeSet<_> = changed
            .iter()
            .map(|id| (self.inodes[*id].number - 1) / BLOCK_INODES)
            .collect();
        for index in blocks.into_iter().map(|block| block * BLOCK_INODES) {
            let inodes: Vec<_> = (index + 1..=index + BLOCK_INODES)
                .map(|number| self.encode_inode(tree, number))
                .collect();
            let block = index / GROUP_INODES * GROUP_BLOCKS
                + INODE_TABLE
                + index % GROUP_INODES / BLOCK_INODES;
            overlay.set_block(block, inodes.as_flattened())?;
        }
        Ok(())
    }

    fn encode_inode(&self, tree: &Tree, number: u64) -> [u8; INODE_BYTES] {
        let id = match number {
            JOURNAL_INODE => return inode::of_journal(),
            ROOT_INODE => Some(ROOT),
            FIRST_INODE.. => self
                .ranked
                .get((number - FIRST_INODE) as usize + 1)
                .copied(),
            _ => None,
        };
        id.filter(|id| self.inodes[*id].links > 0)
            .map_or([0; INODE_BYTES], |id| {
                self.inodes[id].encode(&tree.nodes[id])
            })
    }

    /// Writes a disk layer, on which others must follow.
    pub fn write_lower(&mut self, key: &str, mut overlay: Overlay<'_>) -> io::Result<PathBuf> {
        self.groups.write(&mut overlay)?;
        overlay.write(
            geometry::disk_blocks(self.next_slot, self.last_inode()),
            key,
        )
    }

    /// Writes the file that completes the disk, with at least `free` bytes of free space.
    pub fn write_top(mut self, free: u64, mut overlay: Overlay<'_>) -> io::Result<PathBuf> {
        let blocks = self.blocks_with_free(free / BLOCK_BYTES)?;
        // e2fsck demands bitmaps of the last group.
        self.groups.initialize(blocks / GROUP_BLOCKS - 1);

        self.groups.write(&mut overlay)?;
        Summary::new(&self.groups, blocks, self.last_inode()).write(&mut overlay)?;
        overlay.write(blocks, "")
    }

    fn blocks_with_free(&self, free_blocks: u64) -> io::Result<u64> {
        let mut slots = JOURNAL_SLOTS + KERNEL_RESERVE + free_blocks;
        let mut inodes = free_blocks / (GROUP_BLOCKS / GROUP_INODES);
        for inode in self.inodes.iter().filter(|inode| inode.links > 0) {
            slots += inode.allocation.end - inode.allocation.start;
            inodes += 1;
        }

        if slots > MAX_SLOTS {
            return Err(invalid(
                "the disk would have more than 4 TiB; ask for less free space",
            ));
        }
        Ok(geometry::disk_blocks(
            slots.max(self.next_slot),
            inodes.max(self.last_inode()),
        ))
    }
}
