//! The machine that this agent runs on: whether it can run VMs, and how much it can still take.

pub mod admission;
pub mod density;
pub mod devices;
pub mod disk_limit;
pub mod fitness;
pub mod kvm_modules;
pub mod offered_features;

use std::{io, path::Path, sync::Arc};

use os::memory_limit::{MemoryBudget, MemoryLimits};
use qemu::{machine::Engine, memory::Tracking};
use sha2::{Digest as _, Sha256};

use self::{density::Density, fitness::HostFitness};

/// Returns the name for the control groups of the agent with the data directory `data`. It is unique on this host.
pub fn group_name(data: &Path) -> String {
    let digest = Sha256::digest(data.as_os_str().as_encoded_bytes());
    let prefix: String = digest[..6]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("fpagent-{prefix}")
}

/// Why guests' writes to memory are not tracked.
#[derive(Debug, thiserror::Error)]
pub enum NoTracking {
    /// The agent's options turn tracking off.
    #[error("it is turned off")]
    Off,
    /// The kernel lacks the feature.
    #[error("this kernel does not track writes")]
    Unsupported,
    /// The test for the feature failed.
    #[error("trying it failed")]
    Probe(#[source] io::Error),
}

/// The machine that this agent runs on.
#[derive(Debug)]
pub struct Host {
    /// Name of this node, for messages.
    pub name: String,
    /// Runs QEMU processes.
    pub engine: Arc<Engine>,
    /// Memory pressure, and measures against it.
    pub density: Density,
    /// The resources reserved for the host itself.
    pub reserves: Reserves,
    /// The limits of the agent's container or unit.
    pub memory_limits: MemoryLimits,
    /// What this host can run.
    pub fitness: HostFitness,
    /// `Err` with the reason if the kernel cannot track writes to memory.
    pub write_tracking: Result<Tracking, NoTracking>,
}

impl Host {
    /// The memory of the host, or what the agent's container or unit may use of it.
    pub fn memory_budget(&self) -> io::Result<MemoryBudget> {
        self.memory_limits.narrow(MemoryBudget {
            total: qemu::host::memory_bytes(),
            available: qemu::host::available_memory()?,
        })
    }

    /// Free space of the data directory's file system, in bytes.
    pub fn free_bytes(&self) -> io::Result<u64> {
        qemu::host::free_bytes(self.engine.layout.root())
    }
}

/// Amounts that are reserved for the host itself, bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reserves {
    /// Reserved memory.
    pub memory: u64,
    /// Reserved space in the data directory's file system.
    pub disk: u64,
}
