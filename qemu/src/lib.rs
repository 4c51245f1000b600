//! Forky Pig's fork engine: runs QEMU processes, captures their memory, devices and disks, and restores them.
//!
//! The agent is the only caller. [`spec`], [`stream`], [`memory_map`] and [`page_set`] are pure. [`sys`] holds the
//! kernel interfaces. [`machine`] manages one running QEMU process, and [`capture`] makes snapshots of it.

pub mod bases;
mod breaks;
pub mod checksum;
pub mod confinement;
pub mod console;
pub mod cpio;
mod cpu_features;
pub mod device_state;
pub mod disk;
pub mod exits;
pub mod footprint;
pub mod fork_server;
pub mod hardware;
pub mod host;
pub mod kvm;
pub mod layer_disk;
pub mod layer_use;
pub mod layout;
mod loan;
pub mod machine;
pub mod memory;
pub mod memory_slots;
pub mod network_link;
pub mod port;
pub mod preload;
mod process_memory;
pub mod program;
pub mod qmp;
pub mod record;
pub mod screen;
pub mod shared_memory;
mod slirp_state;
pub mod sparse;
pub mod spec;
pub mod starter_base;
pub mod stream;
pub mod sys;
pub mod working_set;
pub mod working_sets;
pub mod zygote;

pub use formats::{memory_map, names, page_set};

/// Shared library that is preloaded into QEMU. It confines the process, maps the guest's memory, and opens the
/// userfaultfd through which the agent tracks writes.
pub const TRACKING_LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/write_tracking.so"));
