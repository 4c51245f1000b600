//! Decides what the first process does next. Pure: the caller passes processes and times, and gets
//! the next action. Called by the loop in `init`.

use std::time::Duration;

/// A process id.
pub type Process = rustix::process::Pid;

/// Pause before a service is restarted for the first time.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// The longest pause before a restart.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// After a run of at least this length, the next pause is [`FIRST_PAUSE`] again.
const LONG_RUN: Duration = Duration::from_secs(10);

/// A service that is restarted whenever it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// `fpguest agent`
    Agent,
    /// The login shell on the console.
    Shell,
}

/// The next action.
#[derive(Debug, PartialEq)]
pub enum Next {
    /// Start a service, then call [`Plan::started`].
    Start(Service),
    /// Wait for a signal, at most for this time; without a limit if `None`.
    Wait(Option<Duration>),
}

/// How to shut the machine down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Switch the machine off.
    PowerOff,
    /// Stop the machine without switching it off.
    Halt,
    /// Restart the machine.
    Reboot,
}

/// Returns the shutdown that a signal requests. Busybox's `poweroff`, `halt` and `reboot` send
/// these signals, and the kernel sends SIGINT for Ctrl-Alt-Del.
pub fn ending(signal: i32) -> Option<Ending> {
    match signal {
        libc::SIGUSR2 => Some(Ending::PowerOff),
        libc::SIGUSR1 => Some(Ending::Halt),
        libc::SIGTERM | libc::SIGINT => Some(Ending::Reboot),
        _ => None,
    }
}

/// The state of the services. All times are relative to the creation of the plan.
#[derive(Debug)]
pub struct Plan {
    /// The start script while it runs. The shell starts after it.
    rc: Option<Process>,
    /// `None` if the agent should not run.
    agent: Option<Respawn>,
    shell: Option<Respawn>,
}

impl Plan {
    /// Creates a plan. `rc` is the process of the start script, or `None` if the script could not
    /// be started. `agent` tells whether to run the agent.
    pub fn new(rc: Option<Process>, agent: bool) -> Self {
        Self {
            rc,
            agent: agent.then(Respawn::new),
            shell: Some(Respawn::new()),
        }
    }

    /// Never starts the shell.
    pub fn omit_shell(&mut self) {
        self.shell = None;
    }

    /// Returns the next action.
    pub fn next(&self, now: Duration) -> Next {
        let mut pause: Option<Duration> = None;
        // The agent does not depend on the start script. The script, however, waits for the agent.
        let agent = self.agent.iter().map(|agent| (Service::Agent, agent));
        let shell = if self.rc.is_none() {
            self.shell.as_ref()
        } else {
            None
        };
        let shell = shell.map(|shell| (Service::Shell, shell));
        for (service, respawn) in agent.chain(shell) {
            match respawn.due(now) {
                Some(Duration::ZERO) => return Next::Start(service),
                Some(left) => pause = Some(pause.map_or(left, |other| other.min(left))),
                None => {}
            }
        }
        Next::Wait(pause)
    }

    /// Records that a service was started, or with `None` that starting it failed.
    pub fn started(&mut self, service: Service, process: Option<Process>, now: Duration) {
        let respawn = match service {
            Service::Agent => self.agent.as_mut(),
            Service::Shell => self.shell.as_mut(),
        };
        if let Some(respawn) = respawn {
            respawn.started(process, now);
        }
    }

    /// Records that a process has ended. Ignores processes that are neither the start script nor a
    /// service.
    pub fn ended(&mut self, process: Process, now: Duration) {
        if self.rc == Some(process) {
            self.rc = None;
        }
        for respawn in self.agent.iter_mut().chain(&mut self.shell) {
            respawn.ended(process, now);
        }
    }

    /// Returns the shell's process if it is running.
    pub fn shell(&self) -> Option<Process> {
        match self.shell.as_ref()?.state {
            State::Runs { process, .. } => Some(process),
            State::Due { .. } => None,
        }
    }
}

/// The state of one service.
#[derive(Debug)]
struct Respawn {
    state: State,
    /// The pause before the next restart.
    pause: Duration,
}

#[derive(Debug)]
enum State {
    Due { at: Duration },
    Runs { process: Process, since: Duration },
}

impl Respawn {
    fn new() -> Self {
        let state = State::Due { at: Duration::ZERO };
        Self {
            state,
            pause: FIRST_PAUSE,
        }
    }

    /// Returns the time until the service must be started, or `None` while it runs.
    fn due(&self, now: Duration) -> Option<Duration> {
        match self.state {
            State::Due { at } => Some(at.saturating_sub(now)),
            State::Runs { .. } => None,
        }
    }

    fn started(&mut self, process: Option<Process>, now: Duration) {
        match process {
            Some(process) => {
                self.state = State::Runs {
                    process,
                    since: now,
                }
            }
            None => self.wait(now),
        }
    }

    fn ended(&mut self, ended: Process, now: Duration) {
        if let State::Runs { process, since } = self.state
            && process == ended
        {
            if now.saturating_sub(since) >= LONG_RUN {
                self.pause = FIRST_PAUSE;
            }
            self.wait(now);
        }
    }

    fn wait(&mut self, now: Duration) {
        let at = now.saturating_add(self.pause);
        self.state = State::Due { at };
        self.pause = self.pause.saturating_mul(2).min(MAX_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn process(id: i32) -> Process {
        Process::from_raw(id).unwrap()
    }

    /// Returns a plan whose start script has ended. Both services run since time 0, the agent as
    /// process 2 and the shell as process 3.
    fn running() -> Plan {
        let mut plan = Plan::new(None, true);
        plan.started(Service::Agent, Some(process(2)), ms(0));
        plan.started(Service::Shell, Some(process(3)), ms(0));
        plan
    }

    #[test]
    fn the_shell_is_not_started_before_the_script_has_ended() {
        let mut plan = Plan::new(Some(process(5)), true);
        assert_eq!(plan.next(ms(1)), Next::Start(Service::Agent));
        plan.started(Service::Agent, Some(process(7)), ms(1));
        assert_eq!(plan.next(ms(1)), Next::Wait(None));
        plan.ended(process(6), ms(2));
        assert_eq!(plan.next(ms(2)), Next::Wait(None));
        plan.ended(process(5), ms(3));
        assert_eq!(plan.next(ms(4)), Next::Start(Service::Shell));
        assert_eq!(plan.shell(), None);
        plan.started(Service::Shell, Some(process(8)), ms(5));
        assert_eq!(plan.shell(), Some(process(8)));
        // While both services run, the process waits without a limit, so that an idle guest is not
        // woken.
        assert_eq!(plan.next(ms(5)), Next::Wait(None));
    }

    #[test]
    fn services_start_even_if_the_script_cannot() {
        let plan = Plan::new(None, true);
        assert_eq!(plan.next(ms(0)), Next::Start(Service::Agent));
    }

    #[test]
    fn a_disabled_agent_is_not_started() {
        let mut plan = Plan::new(None, false);
        assert_eq!(plan.next(ms(0)), Next::Start(Service::Shell));
        plan.started(Service::Shell, Some(process(3)), ms(0));
        assert_eq!(plan.next(ms(0)), Next::Wait(None));
    }

    #[test]
    fn the_pause_before_a_restart_doubles_up_to_five_seconds() {
        let mut plan = running();
        let mut now = ms(1);
        for pause in [100, 200, 400, 800, 1600, 3200, 5000, 5000] {
            plan.ended(process(2), now);
            assert_eq!(plan.next(now), Next::Wait(Some(ms(pause))));
            assert_eq!(plan.next(now + ms(pause - 1)), Next::Wait(Some(ms(1))));
            now += ms(pause);
            assert_eq!(plan.next(now), Next::Start(Service::Agent));
            plan.started(Service::Agent, Some(process(2)), now);
        }
        // A run of ten seconds resets the pause, a shorter one does not.
        now += ms(9_999);
        plan.ended(process(2), now);
        assert_eq!(plan.next(now), Next::Wait(Some(ms(5000))));
        plan.started(Service::Agent, Some(process(2)), now);
        plan.ended(process(2), now + ms(10_000));
        assert_eq!(plan.next(now + ms(10_000)), Next::Wait(Some(ms(100))));
    }

    #[test]
    fn the_pause_also_grows_if_a_service_cannot_be_started() {
        let mut plan = running();
        plan.ended(process(3), ms(20_000));
        for (now, pause) in [(20_100, 200), (20_300, 400)] {
            assert_eq!(plan.next(ms(now)), Next::Start(Service::Shell));
            plan.started(Service::Shell, None, ms(now));
            assert_eq!(plan.next(ms(now)), Next::Wait(Some(ms(pause))));
        }
    }

    #[test]
    fn each_service_has_its_own_pause() {
        let mut plan = running();
        plan.ended(process(2), ms(1000));
        plan.started(Service::Agent, None, ms(1100));
        plan.ended(process(3), ms(1250));
        assert_eq!(plan.next(ms(1260)), Next::Wait(Some(ms(40))));
        assert_eq!(plan.next(ms(1300)), Next::Start(Service::Agent));
        plan.started(Service::Agent, Some(process(4)), ms(1300));
        assert_eq!(plan.next(ms(1300)), Next::Wait(Some(ms(50))));
        // No service has these process ids any more, so the end of these processes changes nothing.
        plan.ended(process(2), ms(1301));
        plan.ended(process(3), ms(1301));
        assert_eq!(plan.next(ms(1301)), Next::Wait(Some(ms(49))));
    }

    #[test]
    fn the_shutdown_signals_are_those_of_busybox() {
        for (signal, expected) in [
            (libc::SIGUSR2, Some(Ending::PowerOff)),
            (libc::SIGUSR1, Some(Ending::Halt)),
            (libc::SIGTERM, Some(Ending::Reboot)),
            (libc::SIGINT, Some(Ending::Reboot)),
            (libc::SIGCHLD, None),
        ] {
            assert_eq!(ending(signal), expected);
        }
    }
}
