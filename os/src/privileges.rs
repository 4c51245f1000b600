//! The capabilities(7) that root has on a host, but lacks in a container with Docker's default options.

use std::sync::LazyLock;

use rustix::thread::{CapabilitySet, capabilities};

/// A capability without which the agent works, but more slowly or with weaker confinement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Privilege {
    /// Creates namespaces and mounts.
    SysAdmin,
    /// Configures the loopback interface of a new network namespace.
    NetAdmin,
    /// Reads the memory and the descriptors of other users' processes.
    SysPtrace,
    /// Changes the priority and the CPUs of other users' processes.
    SysNice,
}

impl Privilege {
    /// The privileges that this process lacks.
    pub fn missing() -> Vec<Self> {
        [
            Self::SysAdmin,
            Self::NetAdmin,
            Self::SysPtrace,
            Self::SysNice,
        ]
        .into_iter()
        .filter(|privilege| !privilege.is_held())
        .collect()
    }

    /// Whether the kernel grants this privilege. Callers choose a weaker mechanism by this answer, and never because a
    /// call has failed, so that a host with all privileges cannot be tricked into one.
    pub fn is_held(self) -> bool {
        static HELD: LazyLock<CapabilitySet> = LazyLock::new(|| {
            capabilities(None).map_or(CapabilitySet::all(), |sets| sets.permitted)
        });

        HELD.contains(match self {
            Self::SysAdmin => CapabilitySet::SYS_ADMIN,
            Self::NetAdmin => CapabilitySet::NET_ADMIN,
            Self::SysPtrace => CapabilitySet::SYS_PTRACE,
            Self::SysNice => CapabilitySet::SYS_NICE,
        })
    }

    /// The name of the capability without `CAP_`, as `docker run --cap-add` takes it.
    pub fn name(self) -> &'static str {
        match self {
            Self::SysAdmin => "SYS_ADMIN",
            Self::NetAdmin => "NET_ADMIN",
            Self::SysPtrace => "SYS_PTRACE",
            Self::SysNice => "SYS_NICE",
        }
    }

    /// What is weaker or slower without the privilege.
    pub fn loss(self) -> &'static str {
        match self {
            Self::SysAdmin => {
                "QEMU processes and builds get no namespaces, and host directories cannot be volumes"
            }
            Self::NetAdmin => "the network of builds is not isolated",
            Self::SysPtrace => {
                "guests' memory is read more slowly, and the first fork of a VM copies all of it"
            }
            Self::SysNice => "forks get no priority over busy guests",
        }
    }
}
