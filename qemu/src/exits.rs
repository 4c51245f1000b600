//! History of a VM's processes: how the last one ended, and how often the VM was restarted automatically. Stored in the
//! VM's record by the machine's owner. This module reads no clock; the caller passes the time.

use serde::{Deserialize, Serialize};

/// A guest that ran at least this long, milliseconds, counts as stable: its next failure starts a new series.
pub const RAN_WELL: u64 = 10 * 60 * 1000;

/// Why a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// A user or the agent stopped the VM.
    Stopped,
    /// The guest powered off.
    Poweroff,
    /// The guest rebooted. A triple fault cannot be distinguished from this.
    Reboot,
    /// The guest's kernel panicked.
    Panic,
    /// QEMU crashed or was killed.
    Crash,
    /// The kernel killed the process because memory was exhausted.
    OutOfMemory,
    /// The guest did not boot within the allowed number of attempts.
    BootFailed,
    /// The process could not be started.
    StartFailed,
    /// The host crashed or rebooted.
    HostLost,
    /// The process ended while no agent was running. The cause is unknown.
    Unseen,
    /// The guest ended the VM with an exit code.
    Exited,
}

/// Why a guest did not come up, where a client can act on that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Obstacle {
    /// The last attempt to boot has failed.
    BootAttempts,
    HostMemory,
    HostDisk,
    HostIncompatible,
}

/// How a process ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct End {
    pub cause: Cause,
    /// Description of the cause for the user.
    pub detail: String,
    /// Time when the agent noticed the end, milliseconds since the epoch.
    pub at: u64,
    /// Exit code of the guest. Set with [`Cause::Exited`].
    #[serde(default)]
    pub exit_code: Option<i32>,
    #[serde(default)]
    pub obstacle: Option<Obstacle>,
    /// Whether a shutdown did not finish in time. `detail` then says what may be lost.
    #[serde(default)]
    pub is_cut_short: bool,
}

impl End {
    /// Returns whether the VM ended as intended. An exit with code 0 counts as a poweroff, any other exit code as a
    /// failure.
    pub fn is_orderly(&self) -> bool {
        match self.cause {
            Cause::Stopped | Cause::Poweroff => true,
            Cause::Exited => self.exit_code == Some(0),
            Cause::Reboot
            | Cause::Panic
            | Cause::Crash
            | Cause::OutOfMemory
            | Cause::BootFailed
            | Cause::StartFailed
            | Cause::HostLost
            | Cause::Unseen => false,
        }
    }
}

/// History of a VM's processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ExitHistory {
    /// How the last process ended.
    pub last: Option<End>,
    /// Boot number that `last` and the counters refer to. Every start by a user has a new boot number.
    pub boot: u64,
    /// Number of automatic restarts in this boot.
    pub restarts: u32,
    /// Number of automatic restarts since the guest last ran for [`RAN_WELL`].
    pub in_a_row: u32,
    /// Time when the guest started, milliseconds since the epoch; `None` if it does not run.
    pub running_since: Option<u64>,
    /// The exit code with which the guest has asked to end, while it shuts down.
    pub requested_code: Option<i32>,
}

impl ExitHistory {
    /// Records the start of a process. If an earlier process of the same boot has ended, this counts as a restart.
    pub fn begin(&mut self, boot: u64) {
        if boot == self.boot {
            self.restarts = self.restarts.saturating_add(1);
            self.in_a_row = self.in_a_row.saturating_add(1);
        } else {
            (self.restarts, self.in_a_row) = (0, 0);
        }
        self.running_since = None;
    }

    /// Records the end of a process.
    pub fn end(&mut self, boot: u64, end: End) {
        self.requested_code = None;
        if boot != self.boot {
            (self.restarts, self.in_a_row) = (0, 0);
            self.boot = boot;
        }
        let since = self.running_since.take();
        if since.is_some_and(|since| end.at.saturating_sub(since) >= RAN_WELL) {
            self.in_a_row = 0;
        }
        self.last = Some(end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(at: u64) -> End {
        End {
            cause: Cause::Crash,
            detail: String::new(),
            at,
            exit_code: None,
            obstacle: None,
            is_cut_short: false,
        }
    }

    #[test]
    fn what_is_started_again_is_counted_until_somebody_starts_it() {
        let mut exits = ExitHistory::default();
        let counts = |exits: &ExitHistory| (exits.restarts, exits.in_a_row);
        exits.begin(1);
        exits.end(1, end(5));
        assert_eq!(counts(&exits), (0, 0));
        for again in 1..4 {
            exits.begin(1);
            exits.running_since = Some(10);
            exits.end(1, end(20));
            assert_eq!(counts(&exits), (again, again));
        }
        exits.begin(1);
        exits.running_since = Some(10);
        exits.end(1, end(10 + RAN_WELL));
        assert_eq!(counts(&exits), (4, 0), "the guest was stable");
        exits.begin(1);
        assert_eq!(counts(&exits), (5, 1));
        exits.begin(2);
        assert_eq!(counts(&exits), (0, 0), "a user started the VM");
    }

    #[test]
    fn a_fork_that_ended_is_started_again() {
        // The first process of a fork is not started through `begin`.
        let mut exits = ExitHistory::default();
        exits.end(1, end(5));
        exits.begin(1);
        assert_eq!(exits.restarts, 1);
    }

    #[test]
    fn a_record_without_a_past_is_read() {
        let exits: ExitHistory = serde_json::from_str("{}").unwrap();
        assert_eq!(exits, ExitHistory::default());
        // A record from before exit codes were introduced.
        let end: End = serde_json::from_str(r#"{"cause":"panic","detail":"","at":5}"#).unwrap();
        assert_eq!((end.cause, end.exit_code), (Cause::Panic, None));
    }

    #[test]
    fn an_exit_is_orderly_by_its_code() {
        let exited = |exit_code| End {
            cause: Cause::Exited,
            exit_code,
            ..end(0)
        };
        assert!(exited(Some(0)).is_orderly());
        for code in [Some(1), Some(-1), None] {
            assert!(!exited(code).is_orderly(), "{code:?}");
        }
        let text = serde_json::to_string(&exited(Some(3))).unwrap();
        assert_eq!(serde_json::from_str::<End>(&text).unwrap(), exited(Some(3)));
    }
}
