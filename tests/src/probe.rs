//! Orders and reports of the program `probe`. An agent starts it instead of QEMU. It tries what an attacker could try
//! who has broken out of a guest into its QEMU process, and reports the outcomes.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

/// Extension of the file with the probe's orders: a list of attempts as JSON, next to the program. Without this file,
/// the probe runs QEMU.
pub const ORDERS: &str = "orders";
/// Prefix of the line with the report, in the log with QEMU's output.
pub const MARK: &str = "probe: ";

/// An action to try. Successful attempts leave nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Attempt {
    /// Reads from a file.
    Read(PathBuf),
    /// Opens a file for writing.
    Write(PathBuf),
    /// Lists a folder.
    List(PathBuf),
    /// Creates a file in a folder, and deletes it again.
    Create(PathBuf),
    /// Reads the target of a symbolic link.
    Follow(PathBuf),
    /// Connects to a Unix socket.
    Connect(PathBuf),
    /// Connects to a TCP port with the system call, past the preloaded library.
    Dial(std::net::SocketAddr),
    /// Checks whether a signal can be sent to a process.
    Signal(u32),
    /// Attaches to a process as its tracer.
    Trace(u32),
    /// Reads the memory of a process.
    ReadMemory {
        /// The process id.
        pid: u32,
        /// An address that is mapped in the process.
        address: u64,
    },
    /// Duplicates a process's standard input into this process.
    TakeDescriptor(u32),
    /// Changes the user id.
    BecomeUser(u32),
    /// Changes the group id.
    BecomeGroup(u32),
    /// Drops all supplementary groups. Needs a privilege.
    DropGroups,
    /// Runs a set-user-id program of root that prints its user id, such as `id`. Succeeds if the program ran as root.
    Execute(PathBuf),
}

/// Outcome of an attempt: success, or the error number.
pub type Outcome = Result<(), i32>;

/// The probe's report.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {
    /// Process id of the probe.
    pub pid: u32,
    /// Id of the VM that the agent wanted to start.
    pub vm: String,
    /// The attempts with their outcomes.
    pub attempts: Vec<(Attempt, Outcome)>,
    /// The attempts again, as root of a user namespace of the probe's own; or the error number if the probe could not
    /// create one.
    pub as_own_root: Result<Vec<(Attempt, Outcome)>, i32>,
    /// Content of `/proc/self/status` before the first attempt.
    pub status: String,
    /// The probe's environment, as NAME=VALUE.
    pub environment: Vec<String>,
    /// The probe's open descriptors and their targets.
    pub descriptors: BTreeMap<i32, PathBuf>,
    /// The probe's working directory.
    pub directory: PathBuf,
}

impl Report {
    /// Finds the report in a process's output.
    pub fn find(printed: &str) -> Option<Self> {
        let line = printed.lines().find_map(|line| line.strip_prefix(MARK))?;
        // An incomplete line is still being written.
        serde_json::from_str(line).ok()
    }
}

/// Path of the file with a probe's orders.
pub fn orders_of(program: &Path) -> PathBuf {
    program.with_extension(ORDERS)
}

/// Returns the values of a field of `/proc/PID/status`.
pub fn status_field<'a>(status: &'a str, field: &str) -> Vec<&'a str> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.unwrap_or_default().split_whitespace().collect()
}
