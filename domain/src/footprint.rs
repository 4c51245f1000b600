//! The bytes that each node lacks of an image or a snapshot. The placement of VMs and of copies uses this.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    holders::HeldFile,
    ids::{ImageId, NodeId},
    model::{Content, State, VmSpec},
};

/// The size of some files, and how much of it each node has.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    total_bytes: u64,
    present_bytes: BTreeMap<NodeId, u64>,
}

impl Footprint {
    /// The files of a VM's image and application layers, and those of the snapshot `content`. Every node is taken to lack
    /// the stream.
    pub(crate) fn of(state: &State, spec: &VmSpec, content: Option<&Content>) -> Self {
        let mut footprint = Self::of_images(state, spec.images());
        if let Some(content) = content {
            footprint.add(content.stream_bytes, BTreeSet::new());
            for (file, bytes) in content.sized_files() {
                footprint.add(bytes, state.snapshots.holders_of(file));
            }
        }
        footprint
    }

    /// Like [`Self::of`], without the snapshot's memory and stream.
    pub(crate) fn of_disk(state: &State, spec: &VmSpec, content: Option<&Content>) -> Self {
        let mut footprint = Self::of(state, spec, None);
        for (file, bytes) in content.into_iter().flat_map(Content::sized_files) {
            if matches!(file, HeldFile::Disk(_)) {
                footprint.add(bytes, state.snapshots.holders_of(file));
            }
        }
        footprint
    }

    pub(crate) fn of_images(state: &State, images: impl IntoIterator<Item = ImageId>) -> Self {
        let images = images.into_iter().filter_map(|id| state.images.get(&id));
        let blobs: BTreeMap<HeldFile, u64> = images.flat_map(|image| image.sized_files()).collect();

        let mut footprint = Self::default();
        for (file, bytes) in blobs {
            footprint.add(bytes, state.images.holders_of(file));
        }
        footprint
    }

    fn add(&mut self, bytes: u64, holders: BTreeSet<NodeId>) {
        self.total_bytes = self.total_bytes.saturating_add(bytes);
        for node in holders {
            let present = self.present_bytes.entry(node).or_default();
            *present = present.saturating_add(bytes);
        }
    }

    /// Bytes that `node` would have to fetch.
    pub(crate) fn missing_on(&self, node: NodeId) -> u64 {
        self.total_bytes - self.present_bytes.get(&node).copied().unwrap_or_default()
    }
}
