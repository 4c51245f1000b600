//! Shuts the machine down: asks all processes to end, kills the remaining ones, and leaves the disk in a clean state.
//!
//! The order lets each program save its work:
//!
//! 1. The programs that were started beside an entry point, such as the servers of a warm machine. The kernel would kill
//!    them as soon as the entry point ends.
//! 2. The entry point, which is left to end its own children if it handles its stop signal and is no shell.
//! 3. The rest. Until here, the agent has read the programs' output, and their volumes have worked.

use std::{
    collections::HashSet,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use fp_guest::{
    container::EntryPoint,
    shutdown::{KILLED, PROGRAM_TIMEOUT},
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
    programs::Program,
    start::{alert, or_log, script},
    sys::Signals,
};

/// The optional script of the tiny image that runs before the machine is shut down.
const STOP: &str = "/etc/init.d/stop";
/// Timeout for that script.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the remaining processes may take to end after SIGTERM.
const GRACE: Duration = Duration::from_secs(2);
/// How long the readers of pipes may take to end after their writers.
const FILTER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long processes may take to end after SIGKILL. A process may be waiting for a disk.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between two looks at programs. Only the end of its own children is signalled to this process.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Shuts the machine down. The shell gets SIGHUP in addition, because an interactive shell ignores SIGTERM.
pub fn machine(
    ending: Ending,
    container: Option<Container>,
    shell: Option<Process>,
    signals: &Signals,
) -> ! {
    if container.is_none() && Path::new(STOP).exists() {
        run_stop_script(signals);
    }

    let mut late = end_programs(signals);
    if let Some(container) = &container {
        if EntryPoint::load().is_some() {
            // The supervisor might start the entry point again.
            let _has_ended = kill_process(container.first, Signal::STOP);
        }
        late.extend(end_entry_point(signals));

        // The agent and the client of volumes end with process 1.
        sync();
        let _has_ended = kill_process(container.first, Signal::KILL);
    }
    if !late.is_empty() {
        alert(&format!("{KILLED}{}", late.join(", ")));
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

fn run_stop_script(signals: &Signals) {
    let Some(script) = script(STOP) else { return };
    let mut runs = true;
    wait_until(STOP_TIMEOUT, signals, || {
        reap(|ended, _| runs &= ended != script);
        !runs
    });
}

/// Ends the programs beside an entry point, or all if there is none. Returns the names of those that did not end in time.
pub(super) fn end_programs(signals: &Signals) -> Vec<String> {
    let beside = Program::all().filter(|program| !program.descends_from_entry_point());
    end_together(beside, signals)
}

/// Returns the names of the programs that did not end in time.
pub(super) fn end_entry_point(signals: &Signals) -> Vec<String> {
    let begun = Instant::now();
    let entry_point = Program::entry_point();
    let stop_signal = Container::handled_stop_signal(&entry_point);
    let ask = || stop_signal.is_some_and(|signal| entry_point.send(signal));
    if !entry_point.is_shell() && ask() {
        return wait_for(vec![entry_point], PROGRAM_TIMEOUT, signals);
    }

    // A shell would end with the command that it waits for, or in its trap, and take its other children along.
    let _has_ended = entry_point.send(libc::SIGSTOP);
    let has_trap = stop_signal.is_some();
    let children = Program::all()
        .filter(|child| child.descends_from_entry_point() && *child != entry_point)
        .filter(|child| !(has_trap && child.is_job_without_handler()));
    let mut late = end_together(children, signals);
    if ask() {
        let _has_ended = entry_point.send(libc::SIGCONT);
        let left = PROGRAM_TIMEOUT.saturating_sub(begun.elapsed()).max(GRACE);
        late.extend(wait_for(vec![entry_point], left, signals));
    }
    late
}

/// Kills what is left of a supervised entry point.
pub(super) fn kill_entry_point(signals: &Signals) {
    wait_until(KILL_TIMEOUT, signals, || {
        let left = Program::all().filter(Program::descends_from_entry_point);
        left.filter(|program| program.send(libc::SIGKILL)).count() == 0
    });
    reap(|_, _| ());
}

/// Asks programs to end. Returns the names of those that did not end in time.
fn end_together(programs: impl Iterator<Item = Program>, signals: &Signals) -> Vec<String> {
    // The list is complete before the first signal, so that it lacks the commands with which programs save their work.
    let programs = Vec::from_iter(programs);

    // A filter such as `tee` ends with its input. If it died first, its writer would fail at the next line that it prints.
    let pipes = HashSet::<_>::from_iter(programs.iter().flat_map(Program::output_pipes));
    let (filters, mut others): (Vec<_>, Vec<_>) = programs.into_iter().partition(|program| {
        program.input().is_some_and(|input| pipes.contains(&input))
            && !program.handles(libc::SIGTERM)
    });

    others.retain(Program::terminate);
    let late = wait_for(others, PROGRAM_TIMEOUT, signals);
    let _nothing_to_save = wait_for(filters, FILTER_TIMEOUT, signals);
    late
}

/// Waits for programs to end. Returns the names of those that did not.
fn wait_for(mut programs: Vec<Program>, timeout: Duration, signals: &Signals) -> Vec<String> {
    wait_until(timeout, signals, || {
        reap(|_, _| ());
        programs.retain(Program::runs);
        programs.is_empty()
    });
    programs.iter().map(Program::name).collect()
}

/// Waits until `reached` returns true, but at most for `timeout`.
fn wait_until(timeout: Duration, signals: &Signals, mut reached: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !reached() && begun.elapsed() < timeout {
        signals.wait(Some(POLL_INTERVAL));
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
