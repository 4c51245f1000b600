//! What a caller asks of a capture, and what it gets.

use tokio_util::sync::CancellationToken;

use super::{report::Report, together::Ticket};
use crate::{
    checksum::Checksum,
    fork_server::ServedFor,
    hardware::Hardware,
    names::{BaseName, DiskLayerName, StreamName},
};

/// Parameters of a capture.
#[derive(Debug)]
pub struct CaptureRequest {
    /// Name of the snapshot.
    pub stream: StreamName,
    /// Name of the overlay that the disk uses after the capture. Must never have been used.
    pub layer: DiskLayerName,
    /// Disk size of the snapshot, bytes. A smaller disk grows first.
    pub disk_bytes: u64,
    pub mode: Mode,
    pub after_capture: AfterCapture,
    /// Asks for a [fork server](crate::fork_server). A capture succeeds without one, too.
    pub served_for: Option<ServedFor>,
    /// The machine's part in a joint capture: either all its machines are captured at the same instant, or none.
    pub ticket: Option<Ticket>,
    /// Makes the capture fail soon, unless all memory is read already.
    pub cancel: CancellationToken,
}

impl CaptureRequest {
    pub(super) fn preparation(&self) -> PrepareRequest {
        PrepareRequest {
            stream: self.stream.clone(),
            layer: self.layer.clone(),
            mode: self.mode,
            cancel: self.cancel.clone(),
        }
    }
}

/// Parameters of the work ahead of a capture. The fields are those of [`CaptureRequest`].
#[derive(Debug)]
pub struct PrepareRequest {
    pub stream: StreamName,
    pub layer: DiskLayerName,
    pub mode: Mode,
    pub cancel: CancellationToken,
}

/// How to copy memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Copies memory while the guest runs if writes are tracked, otherwise during the pause.
    Auto,
    /// Copies all memory during the pause.
    Paused,
    /// Copies memory while the guest runs. Fails if writes are not tracked.
    Live,
}

/// What the guest does after a capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterCapture {
    /// The guest continues if it ran before.
    Resume,
    /// The guest stays paused until [`Machine::resume`].
    StayPaused,
}

/// The expected result of a capture. Forks may be started with it before the capture. Afterwards it must be compared
/// with [`Captured`], since the guest may have changed the result meanwhile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expected {
    /// Layers of the disk, newest first.
    pub layers: Vec<DiskLayerName>,
    /// Machine type, processors, memory and devices.
    pub hardware: Hardware,
    /// Whether the snapshot can get a [fork server](crate::fork_server).
    pub can_be_served: bool,
}

/// Result of a capture: the content of the snapshot.
#[derive(Debug, Clone)]
pub struct Captured {
    /// The files of the memory, oldest first, with the bytes that the snapshot uses of each. Never empty.
    pub memory: Vec<(BaseName, u64)>,
    /// Layers of the disk, newest first.
    pub layers: Vec<DiskLayerName>,
    /// Disk space of each of `layers`, bytes.
    pub layer_sizes: Vec<u64>,
    /// Machine type, processors, memory and devices.
    pub hardware: Hardware,
    pub qemu_version: String,
    /// Size of the base or memory layer that this capture created, bytes.
    pub new_memory_bytes: u64,
    /// Size of the stream, bytes.
    pub stream_bytes: u64,
    pub stream_checksum: Checksum,
    /// Size of the newest layer, bytes. 0 if nothing was written to the disk since the previous capture.
    pub layer_bytes: u64,
    /// Statistics of the capture.
    pub report: Report,
}
