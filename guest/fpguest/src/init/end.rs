//! Shuts the machine down: asks all processes to end, kills the remaining ones, and leaves the disk
//! in a clean state.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use rustix::{
    fs::sync,
    mount::{MountFlags, mount_remount},
    process::{Pid, Signal, WaitOptions, WaitStatus, kill_process, kill_process_group, wait},
    system::{RebootCommand, reboot},
};

use super::{
    container::Container,
    plan::{Ending, Process},
    start::{or_log, script},
    sys::Signals,
};

/// The optional script of the tiny image that runs before the machine is shut down.
const STOP: &str = "/etc/init.d/stop";
/// Timeout for that script, and for an entry point.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long processes may take to end after SIGTERM.
const GRACE: Duration = Duration::from_secs(2);
/// How long processes may take to end after SIGKILL. A process may be waiting for a disk.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Lets the entry point of a container end, or runs [`STOP`] if it exists. Then shuts the machine down.
/// The shell gets SIGHUP in addition, because an interactive shell ignores SIGTERM.
pub fn machine(
    ending: Ending,
    container: Option<Container>,
    shell: Option<Process>,
    signals: &Signals,
) -> ! {
    let stopping = match &container {
        Some(container) => container.stop().then_some(container.first),
        None => Path::new(STOP).exists().then(|| script(STOP)).flatten(),
    };
    if let Some(stopping) = stopping {
        let mut runs = true;
        wait_until(STOP_TIMEOUT, signals, || {
            reap(|ended, _| runs &= ended != stopping);
            !runs
        });
    } else if let Some(container) = &container {
        // The entry point would outlast SIGTERM. The other processes get their time first.
        let _none = kill_process_group(Pid::INIT, Signal::TERM);
        let begun = Instant::now();
        // The ends of the entry point's children send no signal to this process.
        while reap(|_, _| ()) && !Container::is_first_alone() && begun.elapsed() < GRACE {
            signals.wait(Some(Duration::from_millis(50)));
        }
        let _none = kill_process(container.first, Signal::KILL);
    }

    // This process can start no thread while its children start in another namespace.
    container.inspect(Container::leave);
    // These calls fail if no such process is left.
    let _none = kill_process_group(Pid::INIT, Signal::TERM);
    let _none = shell.map(|shell| kill_process(shell, Signal::HUP));
    wait_until(GRACE, signals, || !reap(|_, _| ()));
    let _none = kill_process_group(Pid::INIT, Signal::KILL);
    wait_until(KILL_TIMEOUT, signals, || !reap(|_, _| ()));

    sync();
    let clean = mount_remount("/", MountFlags::RDONLY, "");
    or_log("cannot remount the disk read-only", clean);

    let command = match ending {
        Ending::PowerOff => RebootCommand::PowerOff,
        Ending::Halt => RebootCommand::Halt,
        Ending::Reboot => RebootCommand::Restart,
    };
    let switch = move || or_log("cannot shut the machine down", reboot(command));
    // If the machine cannot be switched off, the kernel ends the thread that made the request. That
    // must not be the only thread of the first process.
    if thread::Builder::new().spawn(switch).is_err() {
        switch();
    }
    loop {
        signals.wait(None);
    }
}

/// Waits until `reached` returns true, but at most for `timeout`. Checks again after each signal.
fn wait_until(timeout: Duration, signals: &Signals, mut reached: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !reached() {
        let Some(left) = timeout.checked_sub(begun.elapsed()) else {
            return;
        };
        signals.wait(Some(left));
    }
}

/// Reaps all processes that have ended, including orphans, and passes each to `ended`. Returns
/// whether any child process is left.
pub(super) fn reap(mut ended: impl FnMut(Process, WaitStatus)) -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((process, status))) => ended(process, status),
            Ok(None) => return true,
            Err(rustix::io::Errno::INTR) => {}
            Err(_) => return false,
        }
    }
}
