//! Interfaces of the host system that depend on neither the fork engine nor the cluster: processes, cgroups, KSM, files
//! and timers.

pub mod cgroups;
pub mod cpu;
pub mod environment;
pub mod failpoint;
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

pub use portable::{PAGE, backoff, compression, files};
