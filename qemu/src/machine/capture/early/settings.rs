//! The settings of a node for early bases.

use std::{sync::Arc, time::Duration};

use os::sizing::Sizing;
use tokio::sync::Semaphore;

/// Time until the first look at a machine, and the time over which its guest must be quiet.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The part of one processor that the process of a quiet guest uses at most.
const QUIET: f64 = 0.25;

/// Settings for creating bases early.
#[derive(Debug, Clone)]
pub struct EarlyBases {
    /// Limits how many machines of a node copy their memory at the same time.
    pub(super) turns: Arc<Semaphore>,
    /// Disk space that must stay free, bytes.
    pub(super) reserve: u64,
    /// Time until the first look at a machine, and the time over which its guest must be quiet.
    pub(super) poll_interval: Duration,
    /// The part of one processor that the process of a quiet guest uses at most.
    pub(super) quiet: f64,
}

impl EarlyBases {
    /// Allows bases that leave `reserve` bytes of disk space free.
    pub fn new(reserve: u64) -> Self {
        Self {
            turns: Arc::new(Semaphore::new(Sizing::here().merges)),
            reserve,
            poll_interval: POLL_INTERVAL,
            quiet: QUIET,
        }
    }

    /// Does not wait until guests are quiet.
    pub fn at_once(self) -> Self {
        Self {
            poll_interval: Duration::from_millis(10),
            quiet: f64::INFINITY,
            ..self
        }
    }
}
