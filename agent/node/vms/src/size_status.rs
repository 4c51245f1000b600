//! What this agent has done about the size of one VM. `attach::size` and `attach::disk` write it.

use std::time::Duration;

use os::process::ProcessId;
use qemu::memory_slots::GuestSize;
use tokio::{sync::Mutex, time::Instant};

/// Time after which a guest is asked again for a size that it has not taken.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Why a guest does not have its size.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the guest cannot change its size: {reason}")]
pub struct SizeError {
    pub reason: String,
    /// True if the guest has answered that it cannot have the size.
    pub is_refused: bool,
    /// True if the guest may use more memory than before the attempt, so that the larger size must stay recorded.
    pub has_grown: bool,
}

/// An attempt to give a guest its processors and memory.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub process: ProcessId,
    pub size: GuestSize,
    pub are_cpus_enforced: bool,
    pub result: Result<(), SizeError>,
    /// The memory slots that the guest can use after the attempt.
    pub granted_slots: u32,
    pub ended_at: Instant,
}

impl Attempt {
    /// False if the attempt has failed, and the next one is due.
    pub fn is_current(&self) -> bool {
        self.result.is_ok() || self.ended_at.elapsed() < RETRY_AFTER
    }
}

#[derive(Debug, Default)]
pub(super) struct SizeStatus {
    /// Locked during an attempt.
    pub turn: Mutex<()>,
    pub last: parking_lot::Mutex<Option<Attempt>>,
    /// The result of growing the file system of a fork, once there is one. Locked during that work.
    pub fork_disk: Mutex<Option<Result<(), String>>>,
}
