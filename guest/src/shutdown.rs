//! What the host and `fpguest` agree on about a guest's shutdown.

use std::time::Duration;

/// How long the programs of a guest may take to end after SIGTERM. An entry point gets the same time after them.
pub const PROGRAM_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the host waits for a shutdown. A call's default time limit is longer, so that its answer can report a loss.
pub const TIMEOUT: Duration = Duration::from_secs(45);
const _: () = assert!(2 * PROGRAM_TIMEOUT.as_secs() < TIMEOUT.as_secs());

/// Precedes, on the console, the names of the programs that did not end in time.
pub const KILLED: &str = "fpguest init: killing programs that did not end: ";
