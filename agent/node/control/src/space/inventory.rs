//! The objects on a node with their files, as plain values.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::{collections::BTreeSet, path::PathBuf};

use domain::{Evictable, Holding, Millis, Retained, VolumeId};
use proto::v1::SpaceKind;

/// An index of [`Inventory::sizes`].
pub type FileIndex = usize;
/// An index of [`Inventory::items`].
pub type ItemIndex = usize;

#[derive(Debug, Default)]
pub struct Inventory {
    pub items: Vec<Item>,
    /// The allocated bytes of each file.
    pub sizes: Vec<u64>,
}

/// An object that has files on the node.
#[derive(Debug)]
pub struct Item {
    pub kind: SpaceKind,
    pub name: String,
    pub owner: String,
    pub files: BTreeSet<FileIndex>,
    pub used_at: Millis,
    pub removal: Result<Removal, Retained>,
}

/// How an item is evicted.
#[derive(Debug)]
pub enum Removal {
    /// By a command.
    Replicated(Holding, Evictable),
    /// By forgetting the starter with this key.
    Starter(String),
    /// By deleting a file of the builds.
    Upload(PathBuf),
    /// By a command to the volume's server.
    DeletedFiles(VolumeId),
}

impl Inventory {
    /// For each file, how many items have it.
    pub fn users(&self) -> Vec<usize> {
        let mut users = vec![0; self.sizes.len()];
        for file in self.items.iter().flat_map(|item| &item.files) {
            users[*file] += 1;
        }
        users
    }

    /// The files that only the `evicted` items have.
    pub fn freed_by(&self, evicted: &[ItemIndex]) -> BTreeSet<FileIndex> {
        let mut users = self.users();
        let mut freed = BTreeSet::new();
        for file in evicted.iter().flat_map(|item| &self.items[*item].files) {
            users[*file] -= 1;
            if users[*file] == 0 {
                freed.insert(*file);
            }
        }
        freed
    }

    pub fn size_of<'a>(&self, files: impl IntoIterator<Item = &'a FileIndex>) -> u64 {
        files.into_iter().map(|file| self.sizes[*file]).sum()
    }
}
