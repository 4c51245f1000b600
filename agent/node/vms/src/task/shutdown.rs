//! The orderly end of a guest. Every end goes through here, unless a user has forced it or the guest has crashed.
//!
//! The task presses the power button until the guest has powered off, because a guest that is still booting misses it.
//! A paused guest is resumed for that. The time limit counts only while the guest can run, and is extended while it
//! writes to its disk. At the limit, the guest's agent is asked to write the cache, and the process is killed.

use std::time::Duration;

use guest::shutdown::TIMEOUT;
use os::own_time::OwnTimer;
use qemu::machine::{Machine, MachineError};
use tokio::{
    sync::broadcast::{self, error::TryRecvError},
    time::Instant,
};

use crate::{command::ShutdownReason, ending};

/// Interval between two presses of the power button.
const INTERVAL: Duration = Duration::from_secs(2);
/// A guest that writes this many bytes between two presses is still saving its work.
const BUSY_BYTES: u64 = 1 << 20;
/// The longest time by which such writes extend the limit. A guest may write for ever.
const MAX_EXTENSION: Duration = Duration::from_secs(300);

/// A shutdown in progress.
pub(super) struct Shutdown {
    pub reason: ShutdownReason,
    timer: OwnTimer,
    pub next_press: Instant,
    /// What the guest had written at the last press.
    written_bytes: u64,
    /// The console's output since the shutdown began.
    console: broadcast::Receiver<Vec<u8>>,
}

impl Shutdown {
    pub fn new(machine: &Machine, reason: ShutdownReason) -> Self {
        Self {
            reason,
            timer: machine.timer(TIMEOUT),
            next_press: Instant::now(),
            written_bytes: 0,
            console: machine.follow_console(),
        }
    }

    /// Presses the power button, and returns true if the guest has had its time. `machine` is missing while it does not answer.
    pub async fn press_or_expire(
        &mut self,
        machine: Option<&Machine>,
        is_held: bool,
    ) -> Result<bool, MachineError> {
        self.next_press = Instant::now() + INTERVAL;
        let Some(machine) = machine else {
            return Ok(false);
        };
        if is_held {
            self.timer = machine.timer(TIMEOUT);
            return Ok(false);
        }

        machine.press_power_button().await?;
        let written_bytes = machine.written_bytes().await?;
        let is_saving = written_bytes >= self.written_bytes + BUSY_BYTES;
        self.written_bytes = written_bytes;

        let is_over = self.timer.has_expired();
        Ok(is_over && (!is_saving || self.timer.earliest_expiry().elapsed() > MAX_EXTENSION))
    }

    /// Says which programs the guest has killed, if it has printed that.
    pub fn killed_programs(&mut self) -> Option<String> {
        let mut output = Vec::new();
        loop {
            match self.console.try_recv() {
                Ok(bytes) => output.extend(bytes),
                Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        ending::killed_programs(&output)
    }
}
