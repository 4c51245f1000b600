//! The layer disk: a read-only disk on which a guest finds its application layers, each in a slot of fixed size. Pure.
//!
//! A `microvm` cannot get further disks while it runs, and a fork must have the devices of its snapshot. So the device
//! is always there, and only the files behind it change. A VMDK descriptor joins them without a copy.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::layout;

/// Id of the device. The names of its block nodes begin with it.
pub const ID: &str = "shelf";
/// Serial number by which the guest finds the disk.
pub const SERIAL: &str = "forkypig-layers";
/// Size of a slot, bytes. QEMU reads zeros behind the end of a file.
pub const SLOT_BYTES: u64 = 64 << 30;
/// Number of slots. Slot 0 has no layer, because guests look there for a partition table.
pub const SLOTS: u32 = 32;
/// Size of the file [`EMPTY`]. The agent passes data of volumes to the guest through it.
pub const WINDOW_BYTES: u64 = 16 << 20;
/// Name of the file in slots without a layer. It is sparse, and lies beside the descriptor.
pub(crate) const EMPTY: &str = "shelf.empty";

/// SHA-256 of the file in each used slot.
pub type AppLayerDisk = BTreeMap<u32, String>;

/// Options of the block node with which every process starts.
pub(crate) fn empty_node() -> Value {
    let size = u64::from(SLOTS) * SLOT_BYTES;
    json!({"driver": "null-co", "node-name": ID, "read-only": true, "read-zeroes": true, "size": size})
}

/// Returns the descriptor for a file in a VM's folder. Extents of the type `FLAT` are raw: QEMU does not interpret
/// them.
pub(crate) fn descriptor(layer_disk: &AppLayerDisk) -> String {
    let mut text =
        "version=1\nCID=0\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\n".to_owned();
    let slots: Vec<_> = (0..SLOTS).map(|slot| layer_disk.get(&slot)).collect();
    for run in slots.chunk_by(|one, next| one.is_none() && next.is_none()) {
        let file = run[0].map_or(EMPTY.to_owned(), |hash| layer_file(hash));
        // QEMU skips extents that are not marked RW, even in a read-only disk.
        text += &format!(
            "RW {} FLAT \"{file}\" 0\n",
            run.len() as u64 * SLOT_BYTES / 512
        );
    }
    text
}

/// Returns the files that the [`descriptor`] names, relative to its folder.
pub(crate) fn files(layer_disk: &AppLayerDisk) -> impl Iterator<Item = String> {
    let layers = layer_disk.values().map(|hash| layer_file(hash));
    layers.chain([EMPTY.to_owned()])
}

fn layer_file(hash: &str) -> String {
    format!("../../{}", layout::image(hash))
}
