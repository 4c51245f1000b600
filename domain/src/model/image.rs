//! Images.

use std::collections::BTreeSet;

use super::{Millis, PlainHardware};
use crate::{
    ids::{ImageId, NodeId},
    layout::layouts,
    owners::Ownership,
};

/// Maximum number of layers below the top file of an image's disk. Each VM's process opens them all.
pub const MAX_DISK_LAYERS: usize = 24;

/// An image: kernel, initrd and disk that VMs boot from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    pub id: ImageId,
    /// Name, unique among the owner's images.
    pub name: String,
    /// The owner, and the owners that the image is shared with.
    pub ownership: Ownership,
    /// The kernel, if the image has one.
    pub kernel: Option<Blob>,
    /// The initial RAM file system, if the image has one.
    pub initrd: Option<Blob>,
    /// The root disk, if the image has one.
    pub disk: Option<DiskBlob>,
    /// The kernel command line.
    pub cmdline: String,
    /// The line that the guest prints on its console when it is ready.
    pub ready_line: Option<String>,
    /// Boot timeout in milliseconds. Applies only to images with a ready line.
    pub boot_timeout_ms: u64,
    /// The agent program that runs in the guests.
    pub guest_agent: GuestAgent,
    /// Nodes that hold the image's files.
    pub nodes: BTreeSet<NodeId>,
    /// True if the bucket holds the image's files.
    pub is_in_bucket: bool,
    /// The nodes on which a user has requested a copy. They never evict it.
    pub copies: BTreeSet<NodeId>,
    /// Import time.
    pub created_at: Millis,
    /// The firmware that starts the disk. Set only for an image without a kernel.
    pub firmware: Option<Firmware>,
    /// True for an application layer: its disk is a file system for guests to mount.
    pub is_layer: bool,
    /// Empty for an image with a kernel.
    pub hardware: BTreeSet<PlainHardware>,
}

impl Image {
    /// All files of the image. Other images may have the same ones.
    pub fn blobs(&self) -> impl Iterator<Item = &Blob> {
        let origins = self.disk_layers().iter().flat_map(|layer| &layer.origin);
        let outlines = origins.map(|origin| &origin.outline);
        let disk = self.disk.iter().flat_map(DiskBlob::files);
        self.kernel
            .iter()
            .chain(&self.initrd)
            .chain(disk)
            .chain(outlines)
    }

    /// True if neither a node nor the bucket has the files.
    pub fn is_lost(&self) -> bool {
        self.nodes.is_empty() && !self.is_in_bucket
    }

    /// True if VMs of the image can have [maxima](crate::VmSpec::maxima).
    pub fn allows_maxima(&self) -> bool {
        self.guest_agent == GuestAgent::ForkyPig && self.kernel.is_some()
    }

    /// True if `disk` is a CD.
    pub fn is_cdrom(&self) -> bool {
        self.hardware.contains(&PlainHardware::Cdrom)
    }

    /// The disk that lies below the disks of the image's VMs.
    pub fn root_disk(&self) -> Option<&DiskBlob> {
        if self.is_cdrom() {
            return None;
        }
        self.disk.as_ref()
    }

    /// True if nothing is known about the guests: they get no settings, and need not show that they have booted.
    pub fn is_black_box(&self) -> bool {
        self.guest_agent == GuestAgent::None
            && (self.is_cdrom() || self.hardware.contains(&PlainHardware::Sata))
    }

    pub fn has_blob(&self, sha256: &[u8; 32]) -> bool {
        self.blobs().any(|blob| blob.sha256 == *sha256)
    }

    /// The layers below the top file of the disk, lowest first.
    pub fn disk_layers(&self) -> &[DiskLayer] {
        self.disk.as_ref().map_or(&[], |disk| &disk.lower)
    }

    /// True if the disk consists of several files.
    pub fn is_layered(&self) -> bool {
        !self.disk_layers().is_empty()
    }
}

/// The agent program in an image's guests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum GuestAgent {
    /// `fpguest`, Forky Pig's own agent.
    #[default]
    ForkyPig,
    /// `qemu-ga`, QEMU's agent.
    Qemu,
    /// No known agent.
    None,
}

/// The firmware that starts the system on an image's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firmware {
    Bios,
    Uefi,
}

/// A file named by the hash of its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blob {
    /// SHA-256 of the content.
    pub sha256: [u8; 32],
    pub size_bytes: u64,
}

/// A disk: a chain of qcow2 files. Names of backing files inside them are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskBlob {
    /// The top file.
    pub blob: Blob,
    /// Disk size in bytes as the guest sees it.
    pub virtual_bytes: u64,
    /// The layers below the top file, lowest first.
    pub lower: Vec<DiskLayer>,
}

impl DiskBlob {
    /// The qcow2 files, topmost first.
    pub fn files(&self) -> impl Iterator<Item = &Blob> {
        let lower = self.lower.iter().rev().map(|layer| &layer.blob);
        std::iter::once(&self.blob).chain(lower)
    }
}

/// The blocks in which a disk differs from the layers below.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskLayer {
    /// The qcow2 file.
    pub blob: Blob,
    /// `None` if no import can build on the layer.
    pub origin: Option<LayerOrigin>,
}

/// What the importing client says about a layer. Agents cannot check it, so it counts only for the image's owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerOrigin {
    /// A hash of all that the layer and those below it were made of.
    pub key: [u8; 32],
    /// What a client needs to convert further layers on top of this one.
    pub outline: Blob,
}

layouts! {
    struct Image {
        id, name, ownership, kernel, initrd, disk, cmdline, ready_line, boot_timeout_ms, guest_agent, nodes, created_at;
        1: firmware in base, 2: is_layer in base, 3: copies in "eviction", 4: is_in_bucket in "bucket",
        5: hardware in "screens",
    }
    enum GuestAgent { 0: ForkyPig, 1: Qemu, 2: None }
    enum Firmware { 0: Bios, 1: Uefi }
    struct Blob { sha256, size_bytes }
    struct DiskBlob { blob, virtual_bytes; 1: lower in "disk-layers" }
    struct DiskLayer { blob, origin }
    struct LayerOrigin { key, outline }
}
