//! Failpoints: named steps at which a test can cause a failure. It can kill the agent (as `kill -9` does), stop or kill
//! a QEMU process, make a write fail because the disk is full, or make a step slow.
//!
//! Failpoints exist only in builds with debug assertions, where they do nothing until a test arms them. In packages they
//! are empty functions. The calls in the source code are the list of failpoints:
//! `tests/tests/cluster/kills.rs` collects them from there, and fails if it does not know how to reach one.
//!
//! The environment variable [`VARIABLE`] names a file. A test arms a failpoint by writing `NAME ACTION` into that file,
//! also while the agent runs. The action happens once; then the file is renamed to the extension `.reached`. So an
//! agent that was killed restarts without an armed failpoint. The actions `full` and `slow` stay armed until the
//! file is removed, and the `.reached` file is a copy.

#[cfg(debug_assertions)]
mod armed;
#[cfg(not(debug_assertions))]
mod inert;

#[cfg(debug_assertions)]
pub use self::armed::{delay, host_cpus, is_undisturbed, observe, reached, reached_by, write};
#[cfg(not(debug_assertions))]
pub use self::inert::{delay, host_cpus, is_undisturbed, observe, reached, reached_by, write};

/// Environment variable that names the file which arms a failpoint.
pub const VARIABLE: &str = "FPAGENT_FAILPOINT";
/// Extension of that file once the failpoint was reached.
pub const REACHED: &str = "reached";
/// Name of the file, beside the one that arms a failpoint, that exists until a test first disturbs an agent.
pub const UNDISTURBED: &str = "undisturbed";
/// Action: kills the agent.
pub const KILL: &str = "kill";
/// Action: stops the QEMU process with `SIGSTOP`, so that it hangs.
pub const STOP: &str = "stop";
/// Action: kills the QEMU process.
pub const END: &str = "end";
/// Action: makes the write fail because the disk is full.
pub const FULL: &str = "full";
/// Action, followed by a number: makes each step take that many milliseconds longer.
pub const SLOW: &str = "slow";
