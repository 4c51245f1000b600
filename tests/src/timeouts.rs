//! The time limits of all tests with agents. They are long, so that a slow or stalled host does not fail a test. A test
//! about one of these limits sets a short one itself.

use std::time::Duration;

/// Time limit for most waits. Without other load, these take about a second.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// `--timeout` of the commands that may wait for a guest to boot.
pub(crate) const COMMAND: &str = "4m";

/// `--timeout` of `vm wait --for ready`.
pub(crate) const READY: &str = "5m";

/// Boot timeout of the tiny and the minimal image. Emulated guests sometimes hang early in their boot. The boot timeout
/// is shorter than [`TIMEOUT`], so that the agent restarts such a guest in time.
pub(crate) const BOOT: &str = "90s";

/// Boot timeout of the Debian image.
pub(crate) const DEBIAN_BOOT: &str = "120s";

/// Options of `fpagent run` that keep a cluster from giving up a slow node. Agents on separate hosts keep the product's
/// defaults, because their tests are about lost hosts.
pub(crate) const AGENT: [[&str; 2]; 1] = [["--lost-after", "10m"]];
