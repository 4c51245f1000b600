//! Commands for images.

use std::collections::BTreeSet;

use crate::{
    ids::{ImageId, NodeId},
    layout::layouts,
    model::{Blob, DiskBlob, Firmware, GuestAgent, PlainHardware},
};

/// Adds an image whose files are on `node`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportImage {
    pub id: ImageId,
    pub name: String,
    pub kernel: Option<Blob>,
    pub initrd: Option<Blob>,
    pub disk: Option<DiskBlob>,
    pub cmdline: String,
    pub ready_line: Option<String>,
    pub boot_timeout_ms: u64,
    pub guest_agent: GuestAgent,
    /// The firmware that starts the disk, if the image has no kernel.
    pub firmware: Option<Firmware>,
    pub is_layer: bool,
    pub hardware: BTreeSet<PlainHardware>,
    pub node: NodeId,
}

/// Reports that a node has fetched an image's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportImage {
    pub image: ImageId,
    pub node: NodeId,
}

/// Deletes an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteImage {
    pub image: String,
}

/// Changes the boot timeout of an image's guests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetBootTimeout {
    pub image: String,
    pub boot_timeout_ms: u64,
}

layouts! {
    struct ImportImage {
        id, name, kernel, initrd, disk, cmdline, ready_line, boot_timeout_ms, guest_agent, node;
        1: firmware in base, 2: is_layer in base, 3: hardware in "screens",
    }
    struct ReportImage { image, node }
    struct DeleteImage { image }
    struct SetBootTimeout { image, boot_timeout_ms }
}
