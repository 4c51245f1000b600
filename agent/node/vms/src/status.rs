//! What a node observes of its VMs. A VM's task publishes it; the planner, the API and the metrics read it.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use common::host::fitness::RunsOn;
use qemu::exits::{End, ExitHistory};

/// What a node observes of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmStatus {
    /// True while an action on the VM is running. The other fields may then change at any time.
    pub busy: bool,
    /// True if the guest ever ran on this node.
    pub has_run: bool,
    /// True if the guest was stopped to continue on another node, or later.
    pub stays_paused: bool,
    /// True if QEMU stopped the guest because the host's disk is full.
    pub disk_full: bool,
    /// What a shortage of the host's memory has done to the process.
    pub paging: Paging,
    /// Why the guest is being booted again; `None` in its first attempt, and if it is not booting.
    pub boots_again: Option<String>,
    /// Restarts and ends of the VM's processes so far.
    pub exits: ExitHistory,
    /// QEMU version and machine type of the process; `None` without a process.
    pub runs_on: Option<RunsOn>,
    /// True if the process has a network card for a group's network.
    pub has_group_card: bool,
    /// The VM's condition.
    pub phase: VmPhase,
}

/// Condition of a VM on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VmPhase {
    /// The process exists but does not answer. No action is taken.
    Unknown,
    /// There is no process, and no reason to report.
    Absent,
    /// The guest was started but has not reported that it is ready.
    Booting {
        /// Number of the boot.
        boot: u64,
    },
    /// The guest runs.
    Running {
        /// Number of the boot.
        boot: u64,
    },
    /// The guest is paused.
    Paused {
        /// Number of the boot.
        boot: u64,
    },
    /// The process ended, or could not be started.
    Ended {
        /// Number of the boot.
        boot: u64,
        /// How the process ended.
        end: End,
    },
}

/// What a shortage of the host's memory has done to a VM's process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Paging {
    /// Size of the guest's memory that was moved to disk, bytes.
    pub bytes_on_disk: u64,
    pub throttle: Throttle,
}

/// Whether a running guest is kept from taking more memory. Its phase stays `Running`, so that calls wait for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Throttle {
    #[default]
    Off,
    /// The guest is held while memory is moved to disk.
    WaitsForMemory,
    /// The guest is held, because the disk is full, too.
    WaitsForDisk,
}

impl VmStatus {
    /// True if the VM's process is known but does not answer. Such a process can only be killed. The phase is also
    /// unknown for a VM whose record was never readable, but `has_run` comes from that record.
    pub fn is_unresponsive(&self) -> bool {
        self.phase == VmPhase::Unknown && self.has_run
    }
}
