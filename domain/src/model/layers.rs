//! Application layers in a VM: read-only file systems that its guest mounts. The layers themselves are images.

use std::collections::BTreeMap;

use crate::{ids::ImageId, layout::layouts};

/// Number of layers that a VM can have at one time.
pub const MAX_APP_LAYERS: u32 = 31;
/// Largest layer, bytes.
pub const MAX_APP_LAYER_BYTES: u64 = 64 << 30;

/// The layers of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppLayers {
    /// What the guest shall mount, by path.
    pub mounts: BTreeMap<String, Mount>,
    /// All layers that the guest can read, by their place on its disk for layers, from 1. A replaced layer stays here
    /// until the guest reports that no program uses it.
    pub slots: BTreeMap<u32, ImageId>,
    /// True from a change of `mounts` until the node reports the result.
    pub is_changing: bool,
    /// Why the guest does not have `mounts`; empty if it has.
    pub problem: String,
}

/// The layers at one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The layers, lowest first. Not empty.
    pub layers: Vec<ImageId>,
    /// False if the guest adds a writable overlay.
    pub is_read_only: bool,
}

impl AppLayers {
    pub fn slot_of(&self, layer: ImageId) -> Option<u32> {
        let mut slots = self.slots.iter();
        slots.find_map(|(slot, there)| (*there == layer).then_some(*slot))
    }

    /// Slots of layers that are no longer mounted.
    pub fn replaced(&self) -> impl Iterator<Item = u32> {
        let slots = self.slots.iter();
        slots.filter_map(move |(slot, layer)| (!self.is_mounted(layer)).then_some(*slot))
    }

    fn is_mounted(&self, layer: &ImageId) -> bool {
        self.mounts
            .values()
            .any(|mount| mount.layers.contains(layer))
    }

    /// Returns these layers with other mounts. Every layer keeps its slot. `None` if too few slots are free.
    pub fn with(&self, mounts: BTreeMap<String, Mount>) -> Option<Self> {
        let mut changed = self.clone();
        for layer in mounts.values().flat_map(|mount| &mount.layers) {
            if changed.slot_of(*layer).is_none() {
                let free = (1..=MAX_APP_LAYERS).find(|slot| !changed.slots.contains_key(slot))?;
                changed.slots.insert(free, *layer);
            }
        }
        changed.is_changing |= mounts != self.mounts || !self.problem.is_empty();
        changed.problem.clear();
        changed.mounts = mounts;
        Some(changed)
    }

    /// Frees the slots of replaced layers, except those in `used`.
    pub fn free_slots(&mut self, used: &[u32]) {
        let unused: Vec<u32> = self
            .replaced()
            .filter(|slot| !used.contains(slot))
            .collect();
        self.slots.retain(|slot, _| !unused.contains(slot));
    }
}

layouts! {
    struct AppLayers { mounts, slots, is_changing, problem }
    struct Mount { layers, is_read_only }
}
