//! The watchdog: the process `fpagent watchdog`. It stops all watched VMs when their permission to run expires, even if
//! the agent has died. It makes no other decisions, opens no files, and has neither keys nor network access.
//!
//! The watchdog sends `SIGSTOP` to QEMU, which needs no cooperation from QEMU. If the VM was not restored elsewhere in
//! the meantime, it can later continue where it was. The permission ends at a time of `CLOCK_BOOTTIME`, which also
//! counts while the host is suspended.

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Write as _},
    os::{
        fd::OwnedFd,
        unix::net::{UnixListener, UnixStream},
    },
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::Context as _;
use client::failure::chain;
use os::{
    process::{Pidfd, ProcessId},
    sys::spawn::given_listener,
};
use parking_lot::Mutex;
use rustix::{
    process::Signal,
    time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    },
};

use super::{
    boottime,
    wire::{Answer, Order, read},
};
use crate::{log::say, supervisor::line};

/// Interval between two checks whether the watchdog is still needed.
const PAUSE: Duration = Duration::from_secs(1);
/// Exempts the watchdog from the kernel's OOM killer: see `proc_pid_oom_score_adj(5)`.
const OOM_NEVER: &str = "-1000";
/// Priority of the watchdog, before all other processes of the host: see `setpriority(2)`.
const PRIORITY: i32 = -20;

/// Why the watchdog did not carry out an order.
#[derive(Debug, thiserror::Error)]
enum OrderError {
    #[error("the VM was stopped, and it is not decided yet whether it continues")]
    Undecided,
    #[error("cannot open the process")]
    Open(#[source] io::Error),
    #[error("the process has ended")]
    Ended,
    #[error("cannot signal the process")]
    Signal(#[source] io::Error),
    #[error("no leader has heard of this host lately: it may be taken for lost")]
    Expired,
}

/// A watched QEMU process. While one process of a VM replaces another, both are watched.
struct Watched {
    vm: String,
    process: Pidfd,
    is_stopped: bool,
}

#[derive(Default)]
struct State {
    /// Time until which watched VMs may run.
    until: u64,
    all: Vec<Watched>,
    /// True while an agent is connected.
    has_agent: bool,
    /// True once the watchdog is ending.
    is_over: bool,
}

struct Shared {
    state: Mutex<State>,
    timer: OwnedFd,
}

impl Shared {
    /// Sets the timer to the time until which VMs may run.
    fn set_timer(&self, until: u64) -> io::Result<()> {
        let at = Timespec {
            tv_sec: i64::try_from(until / 1_000_000_000).unwrap_or(i64::MAX),
            tv_nsec: i64::try_from(until % 1_000_000_000).unwrap_or(0),
        };
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: at,
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
        Ok(())
    }
}

impl State {
    /// Removes ended processes, and stops all others if the permission to run has expired.
    fn inspect(&mut self) {
        self.all.retain(|watched| watched.process.is_alive());
        if boottime() >= self.until {
            self.stop(|_| true);
        }
    }

    fn stop(&mut self, which: impl Fn(&Watched) -> bool) {
        let all = self.all.iter_mut();
        for watched in all.filter(|one| !one.is_stopped && which(one)) {
            let vm = &watched.vm;
            match watched.process.signal(Signal::STOP) {
                Ok(()) => {
                    say(format_args!(
                        "VM {vm} was stopped: this host may be taken for lost"
                    ));
                    watched.is_stopped = true;
                }
                Err(error) => say(format_args!("cannot stop VM {vm}: {error}")),
            }
        }
    }

    fn obey(&mut self, order: Order) -> Result<Option<u64>, OrderError> {
        // Enforce the expiry first, so that a late order cannot continue a VM that had to be stopped.
        self.inspect();
        match order {
            Order::Until { at } => {
                self.until = self.until.max(at);
                return Ok(Some(self.until));
            }
            Order::Watch {
                vm,
                process,
                known_until,
            } => self.watch(vm, process, known_until)?,
            Order::Forget { vm } => {
                self.all.retain(|one| one.vm != vm || one.is_stopped);
            }
            Order::Resume { vm, known_until } => {
                check_time(known_until)?;
                self.signal(&vm, Signal::CONT)?;
                let processes = self.all.iter_mut().filter(|one| one.vm == vm);
                processes.for_each(|one| one.is_stopped = false);
            }
            Order::End { vm } => self.signal(&vm, Signal::KILL)?,
        }
        Ok(None)
    }

    fn watch(
        &mut self,
        vm: String,
        process: ProcessId,
        known_until: u64,
    ) -> Result<(), OrderError> {
        if self.all.iter().any(|one| one.vm == vm && one.is_stopped) {
            return Err(OrderError::Undecided);
        }
        let is_known = self
            .all
            .iter()
            .any(|one| one.vm == vm && one.process.id() == process);
        if is_known {
            return Ok(());
        }
        let pidfd = Pidfd::open(process).map_err(OrderError::Open)?;
        let pidfd = pidfd.ok_or(OrderError::Ended)?;
        self.all.push(Watched {
            vm,
            process: pidfd,
            is_stopped: false,
        });
        check_time(known_until).inspect_err(|_| self.stop(|one| one.process.id() == process))
    }

    fn signal(&self, vm: &str, signal: Signal) -> Result<(), OrderError> {
        for watched in self.all.iter().filter(|one| one.vm == vm) {
            let sent = watched.process.signal(signal);
            sent.map_err(OrderError::Signal)?;
        }
        Ok(())
    }

    fn answer(&self, problem: String) -> Answer {
        let mut vms = BTreeMap::new();
        for one in &self.all {
            *vms.entry(one.vm.clone()).or_default() |= one.is_stopped;
        }
        Answer { problem, vms }
    }
}

fn check_time(until: u64) -> Result<(), OrderError> {
    if boottime() < until {
        Ok(())
    } else {
        Err(OrderError::Expired)
    }
}

/// Runs the watchdog until no VM is watched and no agent is connected. The listening socket comes from the agent that
/// started the process.
pub fn run() -> anyhow::Result<()> {
    raise_priority();

    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC);
    let shared = Arc::new(Shared {
        state: Mutex::default(),
        timer: timer.context("cannot create a timer")?,
    });
    // Do not end before the agent that started this process has connected.
    shared.state.lock().has_agent = true;

    let listener = given_listener().context("no listening socket was given")?;
    let agents = Arc::clone(&shared);
    thread::spawn(move || serve_agents(&agents, &listener));
    let clock = Arc::clone(&shared);
    thread::spawn(move || enforce_expiry(&clock));

    loop {
        thread::sleep(PAUSE);
        let mut state = shared.state.lock();
        state.inspect();
        if state.all.is_empty() && !state.has_agent {
            // An agent that connects now gets no answer, and starts another watchdog.
            state.is_over = true;
            return Ok(());
        }
    }
}

/// Lets the watchdog act in time on a host that is short of processors or memory.
fn raise_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, PRIORITY) {
        say(format_args!(
            "cannot raise the watchdog's priority: {error}"
        ));
    }
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_NEVER) {
        say(format_args!(
            "the kernel may kill the watchdog when memory is short: {error}"
        ));
    }
}

/// Serves one agent at a time: a host has only one.
fn serve_agents(shared: &Shared, listener: &UnixListener) {
    for agent in listener.incoming() {
        if let Err(error) = agent.and_then(|agent| talk(shared, agent)) {
            say(format_args!("cannot talk to an agent: {error}"));
        }
        shared.state.lock().has_agent = false;
    }
}

/// Stops the watched VMs whenever their permission expires.
fn enforce_expiry(shared: &Shared) {
    let mut expirations = [0; 8];
    loop {
        // `read` returns when the timer has expired.
        match rustix::io::read(&shared.timer, &mut expirations) {
            Ok(_) => shared.state.lock().inspect(),
            Err(error) => say(format_args!("cannot read the timer: {error}")),
        }
    }
}

/// Carries out the orders of one agent until it disconnects.
fn talk(shared: &Shared, agent: UnixStream) -> io::Result<()> {
    let mut writer = agent.try_clone()?;
    {
        let mut state = shared.state.lock();
        if state.is_over {
            return Ok(());
        }
        state.has_agent = true;
    }

    for text in BufReader::new(agent).lines() {
        let order = read(&text?)?;
        let answer = {
            let mut state = shared.state.lock();
            let problem = match state.obey(order) {
                Ok(Some(until)) => {
                    shared.set_timer(until)?;
                    String::new()
                }
                Ok(None) => String::new(),
                Err(problem) => chain(&problem),
            };
            state.answer(problem)
        };
        // The state is not locked here: an agent that does not read its answers cannot block the timer.
        writer.write_all(&line(&answer)?)?;
    }
    Ok(())
}
