//! Messages between the agent and the watchdog: JSON, one message a line. The watchdog answers each order in turn.

use std::{collections::BTreeMap, io};

use os::process::ProcessId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Orders to the watchdog.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Order {
    /// Lets watched VMs run until `at`, in nanoseconds of `CLOCK_BOOTTIME`. Ignored if `at` is earlier than in a
    /// previous order.
    Until { at: u64 },
    /// Watches a VM's process that runs or is about to. `known_until` is the end of the grant on which the order is
    /// based. If it has passed, the order is refused and the process is stopped.
    Watch {
        vm: String,
        process: ProcessId,
        known_until: u64,
    },
    /// Stops watching a VM.
    Forget { vm: String },
    /// Continues a stopped VM. Refused if `known_until` has passed.
    #[serde(rename = "go-on")]
    Resume { vm: String, known_until: u64 },
    /// Kills a stopped VM, which lives on another node now.
    End { vm: String },
}

/// The watchdog's answer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// Reason for a refusal; empty after success.
    pub problem: String,
    /// The watched VMs, and whether each is stopped.
    pub vms: BTreeMap<String, bool>,
}

/// Parses one line as a message.
pub fn read<T: DeserializeOwned>(line: &str) -> io::Result<T> {
    serde_json::from_str(line).map_err(io::Error::from)
}
