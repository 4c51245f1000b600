//! Runs a program in many forks of one snapshot, and collects the results. `fpagent map` runs this engine itself; with
//! `--detach`, a node of the cluster runs it.

pub mod engine;
pub mod forks;
pub mod items;
pub mod lease;
mod printed;
pub mod program;
pub mod result;

use std::time::Duration;

/// Time limit for one call. Long, because a fork on a node without the snapshot's data first fetches all of it.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(300);
