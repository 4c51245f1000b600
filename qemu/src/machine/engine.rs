//! What all machines of a node share. The daemon creates it.

use std::{fs::File, io, sync::Arc};

use os::{
    cgroups::Cgroups,
    numa::Numa,
    oom,
    priority::{self, Priorities},
    sys::spawn::Spawn,
};
use parking_lot::RwLock;

use super::capture::EarlyBases;
use crate::{
    bases::Bases,
    confinement::Confinement,
    disk::Overlays,
    fork_server::ForkServers,
    layer_use::MemoryLayerUse,
    layout::Layout,
    memory::Tracking,
    program::{Program, Qemu},
    shared_memory::Tmpfs,
    working_sets::WorkingSets,
    zygote::Zygotes,
};

/// Lets all threads of QEMU allocate from one heap (mallopt(3), `M_ARENA_MAX`). With a heap for each thread, a fork
/// needs 1.3 MiB more memory.
const ALLOCATION: &str = "glibc.malloc.arena_max=1";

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
    pub layer_use: MemoryLayerUse,
    /// Provides the memory of booted guests. `None` if they get anonymous memory.
    pub tmpfs: Option<Tmpfs>,
    pub overlays: Overlays,
    /// The QEMU binary.
    pub qemu: Qemu,
    /// Creates QEMU processes that need not be linked. `None` to execute QEMU for each process.
    pub zygotes: Option<Zygotes>,
    /// Creates the processes of emulated forks, with their parents' translated code.
    pub fork_servers: ForkServers,
    /// How the kernel tracks writes to guests' memory. `None` if it does not.
    pub tracking: Option<Tracking>,
    /// Whether the kernel may merge equal pages of processes that are started from now on.
    pub merge_memory: bool,
    /// Whether processes that are started from now on have a randomised address space.
    pub aslr: bool,
    /// Creates the control groups of QEMU processes.
    pub cgroups: Cgroups,
    pub confinement: Arc<Confinement>,
    /// Whether a first capture waits until the kernel confirms that the process cannot write to the sealed memory.
    pub verifies_seals: bool,
    /// The DNS search domains of guests that are started from now on.
    pub search: RwLock<Vec<String>>,
    /// Sets the scheduling priorities of QEMU processes.
    pub priorities: Arc<Priorities>,
    /// Binds QEMU processes to NUMA nodes.
    pub numa: Arc<Numa>,
    /// How the bases of booted machines are created before a capture needs them. `None` to create none.
    pub early_bases: Option<EarlyBases>,
    /// Boot id of the host.
    pub host_boot: String,
    /// Locked for writing while a VM's folder is renamed, and for reading while all VM folders are listed.
    pub naming: RwLock<()>,
}

impl Engine {
    /// Starts a spare zygote for the next fork, unless there is one or the node has no zygotes. Must be called within the
    /// async runtime.
    pub fn keep_spare_zygote(&self) -> io::Result<()> {
        let (Some(zygotes), Ok(program)) = (&self.zygotes, self.qemu.program()) else {
            return Ok(());
        };
        zygotes.keep_spare(&program, || {
            self.spawn(&program, File::options().write(true).open("/dev/null")?)
        })
    }

    /// Returns the settings that all QEMU processes of the node have. Copies inherit them from their zygote.
    pub(super) fn spawn(&self, program: &Program, output: File) -> io::Result<Spawn> {
        let mut spawn = self.confinement.spawn(program, output)?;
        spawn.env.push(("GLIBC_TUNABLES", ALLOCATION.into()));
        Ok(Spawn {
            nice: priority::nice_at_start(),
            merge_memory: self.merge_memory,
            aslr: self.aslr,
            oom_score: Some(oom::WAITING),
            ..spawn
        })
    }
}
