//! A host's watchdog: what `helpers::fence::watchdog` is for real processes. Agents reach it through its real socket.

use std::{
    io::{self, BufRead as _, BufReader, ErrorKind, Write as _},
    os::unix::net::{UnixListener, UnixStream},
    path::Path,
    time::Duration,
};

use helpers::fence::{
    boottime,
    wire::{self, Answer, Order},
};
use os::process::ProcessId;
use qemu::layout::Layout;

use super::processes::{GuestEventKind, Processes};
use crate::runtime::time;

pub struct Watchdog {
    processes: Processes,
    listener: UnixListener,
    agent: Option<BufReader<UnixStream>>,
    /// The time until which watched VMs may run, as in [`boottime`].
    until: u64,
    watched: Vec<(String, ProcessId)>,
}

impl Watchdog {
    pub fn start(data: &Path, processes: Processes) -> io::Result<Self> {
        std::fs::create_dir_all(data.join("run"))?;
        Ok(Self {
            processes,
            listener: Layout::at(data).socket("run/watchdog.sock")?.listen()?,
            agent: None,
            until: 0,
            watched: Vec::new(),
        })
    }

    /// When it must freeze a process.
    pub fn due(&self) -> Duration {
        if self.watched.iter().all(|(_, id)| self.is_frozen(*id)) {
            return time::NEVER;
        }
        Duration::from_nanos(self.until).saturating_sub(time::FIRST_UPTIME)
    }

    pub fn enforce(&mut self) {
        self.watched
            .retain(|(_, id)| self.processes.get(*id).is_some());
        if boottime() >= self.until {
            self.watched
                .iter()
                .for_each(|(_, id)| self.processes.freeze(*id));
        }
    }

    /// Answers an order. Returns whether there was one.
    pub fn serve(&mut self) -> io::Result<bool> {
        while let Ok((agent, _)) = self.listener.accept() {
            agent.set_nonblocking(true)?;
            self.agent = Some(BufReader::new(agent));
        }
        let Some(mut agent) = self.agent.take() else {
            return Ok(false);
        };

        let mut line = String::new();
        match agent.read_line(&mut line) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Ok(0) | Err(_) => return Ok(false),
            Ok(_) => {
                let answer = serde_json::to_string(&self.answer(wire::read(&line)?))?;
                let _agent_has_left = writeln!(agent.get_mut(), "{answer}");
            }
        }

        self.agent = Some(agent);
        Ok(!line.is_empty())
    }

    fn answer(&mut self, order: Order) -> Answer {
        self.enforce();
        let mut answer = Answer::default();
        if let Err(problem) = self.obey(order) {
            answer.problem = problem.to_owned();
        }

        for (vm, id) in &self.watched {
            *answer.vms.entry(vm.clone()).or_default() |= self.is_frozen(*id);
        }
        answer
    }

    fn obey(&mut self, order: Order) -> Result<(), &'static str> {
        match order {
            Order::Until { at } => self.until = self.until.max(at),
            Order::Watch {
                vm,
                process,
                known_until,
            } => return self.watch(vm, process, known_until),
            Order::Forget { vm } => {
                let mut watched = std::mem::take(&mut self.watched);
                watched.retain(|(other, id)| *other != vm || self.is_frozen(*id));
                self.watched = watched;
            }
            Order::Resume { vm, known_until } => {
                check_time(known_until)?;
                self.processes_of(&vm)
                    .for_each(|id| self.processes.thaw(id));
            }
            Order::End { vm } => self
                .processes_of(&vm)
                .for_each(|id| self.processes.end(id, GuestEventKind::Killed)),
        }
        Ok(())
    }

    fn watch(
        &mut self,
        vm: String,
        process: ProcessId,
        known_until: u64,
    ) -> Result<(), &'static str> {
        if self.processes_of(&vm).any(|id| self.is_frozen(id)) {
            return Err("the VM was stopped");
        }
        if self.processes_of(&vm).any(|id| id == process) {
            return Ok(());
        }

        drop(self.processes.get(process).ok_or("the process has ended")?);
        self.watched.push((vm, process));
        check_time(known_until).inspect_err(|_| self.processes.freeze(process))
    }

    fn processes_of(&self, vm: &str) -> impl Iterator<Item = ProcessId> {
        self.watched
            .iter()
            .filter(move |(other, _)| other == vm)
            .map(|(_, id)| *id)
    }

    fn is_frozen(&self, id: ProcessId) -> bool {
        self.processes
            .get(id)
            .is_some_and(|process| process.is_frozen)
    }
}

fn check_time(until: u64) -> Result<(), &'static str> {
    (boottime() < until)
        .then_some(())
        .ok_or("the grant has expired")
}
