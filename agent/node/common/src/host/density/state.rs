//! What the host knows about its memory pressure, and the settings for merging.

use std::{
    io,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use client::failure::chain;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::pressure::{Bounds, Level, Pressure};

/// How long the host takes no new VMs after a busy guest was paged out.
const OVERCOMMITTED_FOR: Duration = Duration::from_secs(3);

/// The state of the host's memory.
#[derive(Debug)]
pub struct Density {
    pub(super) setting: MergeMemory,
    /// `Ok` if the kernel can merge the VMs' memory, else the reason.
    pub(super) can_merge: Result<(), NoMerging>,
    pub(super) bounds: Bounds,
    pub(super) pressure: watch::Sender<Pressure>,
    pub(super) merging: Mutex<Merging>,
    /// When a busy guest was last paged out.
    paged_busy_guest: Mutex<Option<Instant>>,
}

impl Density {
    /// Starts without any measurements. `can_merge` is `Ok` if VMs are started so that their memory can be merged.
    pub fn new(setting: MergeMemory, can_merge: Result<(), NoMerging>, bounds: Bounds) -> Self {
        Self {
            setting,
            can_merge,
            bounds,
            pressure: watch::Sender::default(),
            merging: Mutex::default(),
            paged_busy_guest: Mutex::default(),
        }
    }

    /// Returns the memory pressure, and notifies of changes.
    pub fn pressure(&self) -> watch::Receiver<Pressure> {
        self.pressure.subscribe()
    }

    /// Returns true if memory is so short that new work must be refused.
    pub fn is_short(&self) -> bool {
        self.pressure.borrow().level == Level::High
    }

    /// Records that the memory of idle guests was not enough, so that a busy guest was paged out.
    pub fn note_busy_guest_paged(&self) {
        *self.paged_busy_guest.lock() = Some(Instant::now());
    }

    /// True while memory is only free because busy guests are paged out. New VMs would slow them down further.
    pub fn is_overcommitted(&self) -> bool {
        self.paged_busy_guest
            .lock()
            .is_some_and(|at| at.elapsed() < OVERCOMMITTED_FOR)
    }

    /// Lists the current problems, each with what to do.
    pub fn problems(&self) -> Vec<String> {
        let pressure = *self.pressure.borrow();
        let mut problems = Vec::new();
        if pressure.level == Level::High {
            problems.push(format!(
                "memory is short ({} of {} MiB available): new VMs and forks are refused, and no forks are kept \
                 ready; running VMs are slowed down and paged out to disk; stop or delete VMs",
                pressure.available >> 20,
                pressure.total >> 20
            ));
        }
        if let (MergeMemory::On | MergeMemory::Auto, Err(why)) = (self.setting, &self.can_merge) {
            let why = chain(why);
            problems.push(format!(
                "memory is not merged: {why}; start the agent with --merge-memory off, or use a \
                                   kernel that can merge memory"
            ));
        }
        problems
    }

    /// Returns the current state of merging.
    pub fn merging(&self) -> Merging {
        self.merging.lock().clone()
    }

    /// The setting for merging, and `Err` with the reason if the kernel cannot merge the VMs' memory.
    pub fn setting(&self) -> (MergeMemory, &Result<(), NoMerging>) {
        (self.setting, &self.can_merge)
    }

    /// The name of the setting for merging.
    pub fn setting_name(&self) -> &'static str {
        match self.setting {
            MergeMemory::Off => "off",
            MergeMemory::On => "on",
            MergeMemory::Auto => "auto",
        }
    }
}

/// Whether the kernel merges equal memory pages of VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum MergeMemory {
    /// Never. Guests cannot find out the content of other VMs' memory by timing their writes.
    #[default]
    Off,
    /// Always.
    On,
    /// While memory is low or many VMs are idle, as long as merging gains more than it costs.
    Auto,
}

/// The current state of merging.
#[derive(Debug, Clone, Default)]
pub struct Merging {
    /// True if the kernel currently searches for equal pages.
    pub running: bool,
    /// The reason for that.
    pub reason: String,
    /// Processor time that the kernel has used for merging since the host's boot, seconds. `None` if unknown.
    pub scanner_seconds: Option<f64>,
    /// Processor time since the previous check, as a fraction of one processor.
    pub scanner_part: f64,
}

/// Why the VMs' memory cannot be merged.
#[derive(Debug, thiserror::Error)]
pub enum NoMerging {
    /// The kernel lacks the feature.
    #[error("this kernel cannot merge the memory of VMs")]
    Unsupported,
    /// The test for the feature failed.
    #[error("trying to merge memory failed")]
    Probe(#[source] io::Error),
}
