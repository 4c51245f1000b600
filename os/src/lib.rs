//! Interfaces of the host system that depend on neither the fork engine nor the cluster: processes, cgroups, KSM, files
//! and timers.

pub mod backoff;
pub mod cgroups;
pub mod compression;
pub mod cpu;
pub mod environment;
pub mod failpoint;
pub mod files;
pub mod jail;
pub mod ksm;
pub mod lines;
pub mod memory_limit;
pub mod mounts;
pub mod numa;
pub mod oom;
pub mod own_time;
pub mod priority;
pub mod privileges;
pub mod process;
pub mod rate;
pub mod sizing;
pub mod sys;
pub mod ticks;
pub mod untrusted;
pub mod vfio;
pub mod write_back;

/// Size of a page in bytes, in hosts and in guests: 4 KiB on x86.
pub const PAGE: usize = 4096;
