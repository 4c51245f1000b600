//! The parameters with which a process is started.

use std::sync::Arc;

use os::cgroups::Limits;

use crate::{
    console::{ReadyLine, Wire},
    disk,
    exits::ExitHistory,
    fork_server::ForkServer,
    hardware::Hardware,
    memory_slots::GuestSize,
    names::{DiskLayerName, StreamName, VmName},
    network_link::NetworkLink,
    port::Line,
    spec::{DiskNode, NetworkLine, Start},
};

/// Parameters for starting a machine.
#[derive(Debug, Clone)]
pub struct Launch {
    pub vm: VmName,
    /// Boot number of the VM.
    pub boot: u64,
    /// Whether the guest ran in an earlier boot.
    pub has_run: bool,
    /// History of the VM's earlier processes.
    pub exits: ExitHistory,
    /// User id and group id of the process. The group is the one of the VM's lineage.
    pub user: Option<(u32, u32)>,
    /// The owner whose [zygote](crate::zygote) creates the process. Without one, QEMU is executed, and gets a memory
    /// layout of its own.
    pub owner: Option<String>,
    /// Machine type, processors, memory and devices.
    pub hardware: Hardware,
    /// The size with which the guest boots, if the hardware has maxima. A stream brings its own size.
    pub boot_size: Option<GuestSize>,
    /// Resource limits of the process.
    pub limits: Limits,
    /// Whether the guest boots a kernel or loads a stream.
    pub start: Start,
    /// The stream that the process will load, if it exists already. Its memory is then mapped while QEMU starts.
    pub stream: Option<StreamName>,
    /// The fork server of `stream`, if the process is to be its copy: see [`super::fork_server_for`].
    pub copy_of: Option<Arc<ForkServer>>,
    /// Content of a disk that is attached only while the guest boots for the first time.
    pub seed: Option<Arc<Vec<u8>>>,
    /// SHA-256 of the image's file that is in the CD drive.
    pub cdrom: Option<String>,
    /// The priority of the process until its guest runs.
    pub priority: StartPriority,
    /// Layers of the disk, the writable one first. Empty without a disk.
    pub layers: Vec<DiskLayerName>,
    /// Size of the disk, bytes.
    pub disk_bytes: u64,
    /// Whether the first layer is new. If so, [`Machine::launch`] creates it.
    pub new_layer: bool,
    /// SHA-256 of the image's disk, which lies below the layers.
    pub image_disk: Option<String>,
    /// SHA-256 of the image's files below `image_disk`, topmost first.
    pub image_layers: Vec<String>,
    /// The console line that says that the guest has booted: see [`Console::open`].
    pub ready_line: ReadyLine,
    /// Connects the console with its readers and writer.
    pub console: Wire,
    /// Network configuration, for machines with a network card.
    pub network: NetworkLine,
    /// Leads to the network card while the process runs.
    pub network_link: NetworkLink,
    /// Receives the connection to the agent in the guest. With `None` the port is not connected.
    pub port: Option<Line>,
}

impl Launch {
    /// The block nodes of the disk, the writable one first.
    pub(super) fn disk_chain(&self) -> Vec<DiskNode> {
        disk::chain(&self.layers, self.image_disk.as_deref(), &self.image_layers)
    }
}

/// How urgent the start of a process is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartPriority {
    /// A caller waits for the process, so it comes before all guests.
    Awaited,
    /// Like a guest.
    Normal,
}
