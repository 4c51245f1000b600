//! Agents whose clocks a test can set. The library libfaketime reads each agent's time from a file.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};

use crate::cluster::Agent;

/// The variant for programs with threads. The other variant returns wrong times while its file changes.
const LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

fn clock_of(agent: &Agent) -> PathBuf {
    agent.data.with_extension("clock")
}

/// Sets an agent's clock `days` ahead.
pub fn set(agent: &Agent, days: i64) -> anyhow::Result<()> {
    // Replace the file in one step, because the agent may read it at any moment.
    let (file, new) = (clock_of(agent), agent.data.with_extension("clock.new"));
    fs::write(&new, format!("{days:+}d\n"))?;
    fs::rename(&new, &file).with_context(|| file.display().to_string())
}

/// Ids of processes that used the library. It leaves shared memory of each, although that is disabled. Removed when
/// dropped.
#[derive(Default)]
pub struct Leftovers(pub Vec<u32>);

impl Drop for Leftovers {
    fn drop(&mut self) {
        for pid in &self.0 {
            for name in [
                format!("faketime_shm_{pid}"),
                format!("sem.faketime_sem_{pid}"),
            ] {
                // Not every version of the library leaves both files.
                drop(fs::remove_file(Path::new("/dev/shm").join(name)));
            }
        }
    }
}

/// Restarts an agent with a clock that is `days` ahead, and that [`set`] can change.
pub fn restart_with_clock(
    agent: &mut Agent,
    days: i64,
    leftovers: &mut Leftovers,
) -> anyhow::Result<()> {
    ensure!(
        fs::exists(LIBRARY)?,
        "{LIBRARY} is not there: deploy/deps.sh --test installs it"
    );
    set(agent, days)?;
    agent.terminate()?;

    let file = clock_of(agent).display().to_string();
    for (name, value) in [
        ("LD_PRELOAD", LIBRARY),
        ("FAKETIME_TIMESTAMP_FILE", &file),
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("FAKETIME_DISABLE_SHM", "1"),
    ] {
        agent.set_variable(name, value);
    }
    agent.start()?;
    leftovers.0.extend(agent.pid());
    agent.wait_answers()
}
