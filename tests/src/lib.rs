//! Test harness: starts real agent processes and real QEMU guests, and uses them as a user does, through commands of
//! `fpagent`. Every wait has a time limit, and its error says what was awaited.
//!
//! Needs root, QEMU, an `fpagent` program and the guest images. `deploy/test.sh` provides all of them and runs the
//! tests. Without this script, `FPAGENT` names the program (default: `target/debug/fpagent`, which
//! `deploy/quickstart.sh` builds), and `FP_TEST_IMAGE` the directory with the tiny image (default: `.local/image/tiny`,
//! created by `deploy/build-image.sh tiny .local/image/tiny`).

pub mod archives;
pub mod buckets;
pub mod channels;
pub mod clocks;
pub mod cluster;
pub mod containers;
pub mod copies;
pub mod early_fetches;
pub mod failpoints;
pub mod fixtures;
pub mod fpagent;
pub mod gateway;
pub mod guests;
pub mod image;
pub mod internet;
pub mod lineage;
pub mod linear;
#[cfg(test)]
mod manual;
pub mod memory;
mod minimal;
#[cfg(test)]
mod modules;
pub mod nemesis;
pub mod network;
pub mod other_qemu;
#[cfg(test)]
mod packages;
pub mod pages;
pub mod panics;
pub mod processes;
pub mod pulse;
pub mod random;
pub mod rates;
pub mod raw;
pub mod requests;
#[cfg(test)]
mod results;
pub mod screens;
pub mod secrecy;
pub mod session;
#[cfg(test)]
mod sizes;
pub mod small_disk;
pub mod soundness;
pub mod space;
pub mod squid;
pub mod starters;
pub mod task_images;
mod timeouts;
pub mod users;
pub mod witness;
pub mod workload;

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// Path of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Calls `reached` repeatedly until it returns a value, and returns this value. Fails after `timeout`. The error names
/// `what`.
pub fn wait_for<T>(
    what: &str,
    timeout: Duration,
    mut reached: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let begun = Instant::now();
    // Most conditions start a new `fpagent` process. Checking less and less often leaves the processors to the agents.
    let mut pause = Duration::from_millis(20);
    loop {
        if let Some(found) = reached()? {
            return Ok(found);
        }
        anyhow::ensure!(
            begun.elapsed() < timeout,
            "timed out after {} s while waiting for {what}",
            timeout.as_secs_f64()
        );
        std::thread::sleep(pause);
        let longest =
            (begun.elapsed() / 10).clamp(Duration::from_millis(200), Duration::from_secs(1));
        pause = (pause * 3 / 2).min(longest);
    }
}
