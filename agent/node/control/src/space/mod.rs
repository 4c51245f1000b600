//! This node's disk as a cache: what takes the space, and what goes first. `reconcile::eviction` acts on this.

pub mod choice;
pub mod inventory;
pub mod report;
pub mod use_times;

use std::{sync::Arc, time::Duration};

use common::host::disk_limit::DiskLimit;

use self::use_times::UseTimes;

/// The settings and the state of evictions on this node.
#[derive(Debug)]
pub struct Space {
    pub limit: DiskLimit,
    /// Time after its last use for which an object stays even above the limit.
    pub grace: Duration,
    pub use_times: UseTimes,
    /// Locked during an eviction.
    pub evicting: tokio::sync::Mutex<()>,
    /// Locked while the disk is measured for a user.
    pub measuring: Arc<tokio::sync::Mutex<()>>,
}
