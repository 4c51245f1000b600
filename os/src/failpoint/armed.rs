//! Failpoints in development builds.

use std::{
    env, fs, io, path::PathBuf, process::abort, sync::OnceLock, thread::sleep, time::Duration,
};

use rustix::process::{Pid, Signal, getpid, kill_process};

use super::{END, FULL, KILL, REACHED, SLOW, STOP, UNDISTURBED, VARIABLE};

static OBSERVER: OnceLock<fn(&str)> = OnceLock::new();

/// Passes the name of each failpoint that is reached to `observer`. The simulation crashes its agents there.
pub fn observe(observer: fn(&str)) {
    OBSERVER.get_or_init(|| observer);
}

/// Marks a step of the agent. A test can kill the agent here.
pub fn reached(name: &'static str) {
    act(name, None);
}

/// Marks a step that concerns the QEMU process `pid`. A test can kill the agent here, or stop or kill that process.
pub fn reached_by(name: &'static str, pid: u32) {
    act(name, Some(pid));
}

/// Marks a write. Fails with `ENOSPC` if a test has armed `full` here.
pub fn write(name: &'static str) -> io::Result<()> {
    if act(name, None) {
        return Err(io::Error::from_raw_os_error(libc::ENOSPC));
    }
    Ok(())
}

/// Marks a step that is repeated many times. A test can make it slow.
pub fn delay(name: &'static str) {
    let Some(action) = take(name) else { return };
    match action.strip_prefix(SLOW).map(|time| time.trim().parse()) {
        Some(Ok(milliseconds)) => sleep(Duration::from_millis(milliseconds)),
        _ => abort(),
    }
}

/// The number of CPUs for which a test wants the host sized, from `FP_TEST_CPUS`.
pub fn host_cpus() -> Option<usize> {
    let count = env::var("FP_TEST_CPUS").ok()?;
    Some(count.parse().unwrap_or_else(|_| abort()))
}

/// True while a test has neither stopped an agent nor armed a failpoint. A silent node is then only slow.
pub fn is_undisturbed() -> bool {
    file().is_some_and(|file| file.with_file_name(UNDISTURBED).exists())
}

/// The file that arms a failpoint.
fn file() -> Option<&'static PathBuf> {
    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    FILE.get_or_init(|| env::var_os(VARIABLE).map(PathBuf::from))
        .as_ref()
}

/// Performs the armed action. Returns `true` if the caller must fail with `ENOSPC`.
fn act(name: &str, pid: Option<u32>) -> bool {
    if let Some(observer) = OBSERVER.get() {
        observer(name);
    }

    let Some(action) = take(name) else {
        return false;
    };
    eprintln!("failpoint {name}: {action}");
    match (action.as_str(), pid) {
        (KILL, _) => signal(Some(getpid()), Signal::KILL),
        (STOP, Some(pid)) => signal(Pid::from_raw(pid as i32), Signal::STOP),
        (END, Some(pid)) => signal(Pid::from_raw(pid as i32), Signal::KILL),
        (FULL, None) => return true,
        // The action does not fit this failpoint. Abort, so that the test fails instead of passing without effect.
        _ => abort(),
    }
    false
}

fn signal(pid: Option<Pid>, signal: Signal) {
    if pid
        .ok_or(rustix::io::Errno::SRCH)
        .and_then(|pid| kill_process(pid, signal))
        .is_err()
    {
        abort();
    }
}

/// Returns the action that is armed for the failpoint `name`. If two threads arrive at the same time, only the one that
/// renames the file gets the action.
fn take(name: &str) -> Option<String> {
    let file = file()?;
    // Without the file nothing is armed.
    let text = fs::read_to_string(file).ok()?;
    let (armed, action) = text.trim().split_once(' ')?;
    if armed != name {
        return None;
    }
    let reached = file.with_extension(REACHED);
    let noted = match action.split(' ').next()? {
        // Keeps the file, since a full disk stays full, and a slow step slow.
        FULL | SLOW => fs::copy(file, reached).map(drop),
        _ => fs::rename(file, reached),
    };
    noted.ok()?;
    Some(action.to_owned())
}
