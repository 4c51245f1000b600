//! What all machines of a node share. The daemon creates it.

use std::sync::{Arc, atomic::AtomicBool};

use os::{cgroups::Cgroups, jail::NetworkJail, priority::Priorities};
use parking_lot::RwLock;

use super::capture::EarlyBases;
use crate::{
    bases::Bases, disk::Overlays, layer_use::LayerUse, layout::Layout, memory::Tracking,
    program::Qemu, shared_memory::Tmpfs, working_sets::WorkingSets, zygote::Zygotes,
};

/// State that all machines of a node share.
#[derive(Debug)]
pub struct Engine {
    /// Paths in the data directory.
    pub layout: Layout,
    /// The files of guests' memory.
    pub bases: Bases,
    /// What the guests of snapshots touch first.
    pub working_sets: WorkingSets,
    /// Which memory layers have forks.
    pub layer_use: LayerUse,
    /// Whether snapshots may have memory layers. False while other nodes could not load them; never false again.
    pub memory_layers: AtomicBool,
    /// Provides the memory of booted guests. `None` if they get anonymous memory.
    pub tmpfs: Option<Tmpfs>,
    pub overlays: Overlays,
    /// The QEMU binary.
    pub qemu: Qemu,
    /// Creates QEMU processes that need not be linked. `None` to execute QEMU for each process.
    pub zygotes: Option<Zygotes>,
    /// How the kernel tracks writes to guests' memory. `None` if it does not.
    pub tracking: Option<Tracking>,
    /// Whether the kernel may merge equal pages of processes that are started from now on.
    pub merge_memory: bool,
    /// Whether processes that are started from now on have a randomised address space.
    pub aslr: bool,
    /// Creates the control groups of QEMU processes.
    pub cgroups: Cgroups,
    /// The network namespace of QEMU processes. `None` if the host lets the agent create none.
    pub jail: Option<NetworkJail>,
    /// The DNS search domains of guests that are started from now on.
    pub search: RwLock<Vec<String>>,
    /// Sets the scheduling priorities of QEMU processes.
    pub priorities: Arc<Priorities>,
    /// How the bases of booted machines are created before a capture needs them. `None` to create none.
    pub early_bases: Option<EarlyBases>,
    /// Boot id of the host.
    pub host_boot: String,
    /// Locked for writing while a VM's folder is renamed, and for reading while all VM folders are listed.
    pub naming: RwLock<()>,
}
