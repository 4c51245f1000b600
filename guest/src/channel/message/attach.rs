//! The messages about a guest's application layers, volumes and devices.

use prost::Message;

/// The layers at one path.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Mount {
    /// The absolute path.
    #[prost(string, tag = "1")]
    pub path: String,
    /// The slots of the layers on the disk for layers, lowest layer first.
    #[prost(uint32, repeated, tag = "2")]
    pub slots: Vec<u32>,
    /// Name of the folder for the guest's changes. It is the same for the same path and layers.
    #[prost(string, tag = "3")]
    pub key: String,
    /// True if the guest cannot change the files.
    #[prost(bool, tag = "4")]
    pub is_read_only: bool,
}

/// All mounts of a guest.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Mounts {
    /// The guest that is meant. A fork may inherit a request to its parent.
    #[prost(string, tag = "1")]
    pub incarnation: String,
    /// The mounts.
    #[prost(message, repeated, tag = "2")]
    pub all: Vec<Mount>,
}

/// The result of [`Mounts`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Mounted {
    /// The first error; empty on success.
    #[prost(string, tag = "1")]
    pub error: String,
    /// The slots that the guest may still read.
    #[prost(uint32, repeated, tag = "2")]
    pub used: Vec<u32>,
}

/// The volume at one path.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct VolumeMount {
    /// The absolute path.
    #[prost(string, tag = "1")]
    pub path: String,
    /// Names the mount on the [port for volumes](crate::volume::port). It is the same for the same volume, path and
    /// access.
    #[prost(fixed64, tag = "2")]
    pub key: u64,
    #[prost(bool, tag = "3")]
    pub is_read_only: bool,
}

/// The step of an identity that mounts the volumes.
pub const VOLUMES_STEP: &str = "volumes";
/// Takes the place of a step's name if nothing has failed, but the user should know something.
pub const WARNING_STEP: &str = "warning";
/// Like [`WARNING_STEP`], but from the host: the disk that the guest has booted may lack something.
pub const DISK_WARNING_STEP: &str = "disk warning";

/// Tells the guest that its devices were plugged in, or will be unplugged.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Devices {
    /// The guest's PCI addresses of the ports that have the devices.
    #[prost(string, repeated, tag = "1")]
    pub ports: Vec<String>,
    /// True if the guest must stop using the devices.
    #[prost(bool, tag = "2")]
    pub detach: bool,
}
