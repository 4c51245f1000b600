//! An index of the nodes that have each file of images and snapshots. A thousand images may share one file, so
//! commands must not search them all.

use std::collections::BTreeSet;

use crate::{
    ids::NodeId,
    model::{Content, FileId, Image, Map, Snapshot, Volume},
    shared_map::SharedMap,
};

/// A file that several images or snapshots can have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HeldFile {
    /// A file of images, by its SHA-256.
    Blob([u8; 32]),
    /// A base or a memory layer.
    Memory(FileId),
    /// A disk layer of snapshots.
    Disk(FileId),
}

/// An object whose files are on nodes.
pub trait Held {
    /// Each file of the object, with each node that has it.
    fn held_files(&self) -> impl Iterator<Item = (HeldFile, NodeId)>;
}

impl Image {
    /// The files with their sizes in bytes.
    pub(crate) fn sized_files(&self) -> impl Iterator<Item = (HeldFile, u64)> {
        self.blobs()
            .map(|blob| (HeldFile::Blob(blob.sha256), blob.size_bytes))
    }
}

impl Content {
    /// The files of memory and disk, with the bytes that the snapshot needs of each. A flat snapshot knows only the size
    /// of its newest disk layer.
    pub(crate) fn sized_files(&self) -> impl Iterator<Item = (HeldFile, u64)> {
        let memory = self
            .memory()
            .map(|part| (HeldFile::Memory(part.file), part.bytes));
        let disk = self
            .files
            .disk
            .iter()
            .map(|part| (HeldFile::Disk(part.file), part.bytes));
        let newest = if self.is_flat() {
            self.layers.first()
        } else {
            None
        };
        memory
            .chain(disk)
            .chain(newest.map(|file| (HeldFile::Disk(*file), self.layer_bytes)))
    }
}

impl Held for Image {
    fn held_files(&self) -> impl Iterator<Item = (HeldFile, NodeId)> {
        self.sized_files()
            .flat_map(|(file, _)| on_each(file, &self.nodes))
    }
}

impl Held for Snapshot {
    fn held_files(&self) -> impl Iterator<Item = (HeldFile, NodeId)> {
        let files = self.content.iter().flat_map(Content::sized_files);
        files.flat_map(|(file, _)| on_each(file, &self.nodes))
    }
}

impl Held for Map {
    fn held_files(&self) -> impl Iterator<Item = (HeldFile, NodeId)> {
        std::iter::empty()
    }
}

impl Held for Volume {
    fn held_files(&self) -> impl Iterator<Item = (HeldFile, NodeId)> {
        std::iter::empty()
    }
}

fn on_each(file: HeldFile, nodes: &BTreeSet<NodeId>) -> impl Iterator<Item = (HeldFile, NodeId)> {
    nodes.iter().map(move |node| (file, *node))
}

/// Counts the objects for which a node has a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HolderIndex(SharedMap<(HeldFile, NodeId), u32>);

impl HolderIndex {
    pub(crate) fn add(&mut self, object: &impl Held) {
        for key in object.held_files() {
            match self.0.get_mut(&key) {
                Some(count) => *count += 1,
                None => drop(self.0.insert(key, 1)),
            }
        }
    }

    /// `object` must be as it was added.
    pub(crate) fn subtract(&mut self, object: &impl Held) {
        for key in object.held_files() {
            match self.0.get_mut(&key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.0.remove(&key)),
            }
        }
    }

    pub(crate) fn nodes(&self, file: HeldFile) -> impl Iterator<Item = NodeId> {
        self.0
            .range((file, NodeId::MIN)..=(file, NodeId::MAX))
            .map(|((_, node), _)| *node)
    }
}
