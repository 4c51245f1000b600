//! The QEMU processes of all hosts. They outlive agents, and end with their host.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use domain::{NodeId, VmId};
use os::process::ProcessId;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use qemu::{
    exits::Cause,
    names::{StreamName, VmName},
};
use tokio_util::sync::CancellationToken;

use super::guest::{Guest, Moment};
use crate::runtime::{
    time,
    trace::{self, event},
};

/// Above the kernel's highest process id, so that the product finds no real process by such an id.
const FIRST_PID: u32 = 5_000_000;

#[derive(Debug)]
pub struct Process {
    pub host: NodeId,
    /// The name of its VM's folder.
    pub name: VmName,
    /// `None` while the process waits for a stream.
    pub guest: Option<Guest>,
    /// False while QEMU has paused the guest.
    pub is_running: bool,
    /// True after `SIGSTOP`.
    pub is_frozen: bool,
    pub ended: CancellationToken,
    /// The VM's boot, once the process has become the VM.
    boot: Option<u64>,
}

/// Something that has happened to the guest of a VM.
#[derive(Debug)]
pub struct GuestEvent {
    pub kind: GuestEventKind,
    pub vm: VmId,
    pub host: NodeId,
    pub boot: u64,
    pub moment: Moment,
}

#[derive(Debug, PartialEq, Eq)]
pub enum GuestEventKind {
    Booted,
    Loaded,
    Ran,
    Captured(StreamName),
    /// An agent has ended the process.
    Killed,
    /// A fault has ended the process.
    Lost,
}

impl Process {
    pub fn executes(&self) -> bool {
        self.is_running && !self.is_frozen
    }

    /// Returns `None` unless the process is a VM.
    fn event(&self, kind: GuestEventKind) -> Option<GuestEvent> {
        Some(GuestEvent {
            kind,
            vm: self.name.0.parse().ok()?,
            host: self.host,
            boot: self.boot?,
            moment: self.guest.as_ref()?.moment().clone(),
        })
    }
}

#[derive(Debug, Clone, Default)]
pub struct Processes(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    started: u32,
    alive: BTreeMap<u32, Process>,
    /// The [moments](super::guest::Moment::id) that the guest of each VM has reached, and when.
    moments: BTreeMap<VmName, Vec<(Duration, u64)>>,
    /// Why guests have ended by themselves, by process id.
    causes: BTreeMap<u32, Cause>,
    /// What the oracle has yet to see.
    events: Vec<GuestEvent>,
}

impl Table {
    fn note(&mut self, id: ProcessId, kind: GuestEventKind) {
        let event = self
            .alive
            .get(&id.pid)
            .and_then(|process| process.event(kind));
        self.events.extend(event);
    }

    fn note_moment(&mut self, name: &VmName, moment: u64) {
        self.moments
            .entry(name.clone())
            .or_default()
            .push((time::now(), moment));
    }
}

impl Processes {
    pub fn start(&self, host: NodeId, name: &VmName) -> ProcessId {
        let mut table = self.0.lock();
        table.started += 1;
        let pid = FIRST_PID + table.started;

        let process = Process {
            host,
            name: name.clone(),
            guest: None,
            is_running: false,
            is_frozen: false,
            ended: CancellationToken::new(),
            boot: None,
        };
        table.alive.insert(pid, process);
        trace::count("processes");
        ProcessId { pid, started: 0 }
    }

    /// Returns `None` if the process has ended.
    pub fn get(&self, id: ProcessId) -> Option<MappedMutexGuard<'_, Process>> {
        MutexGuard::try_map(self.0.lock(), |table| table.alive.get_mut(&id.pid)).ok()
    }

    /// Calls `visit` with each process, and its id.
    pub fn for_each(&self, mut visit: impl FnMut(u32, &Process)) {
        for (pid, process) in &self.0.lock().alive {
            visit(*pid, process);
        }
    }

    /// Ends a process, as [`GuestEventKind::Killed`] or [`GuestEventKind::Lost`].
    pub fn end(&self, id: ProcessId, how: GuestEventKind) {
        let mut table = self.0.lock();
        table.note(id, how);
        if let Some(process) = table.alive.remove(&id.pid) {
            event!("node{} kills the process of {}", process.host, process.name);
            process.ended.cancel();
        }
    }

    /// Lets the guest of a VM end by itself. Returns false unless it was running.
    pub fn end_guest(&self, vm: VmId, cause: Cause) -> bool {
        let mut table = self.0.lock();
        let mut running = table.alive.iter().filter(|(_, process)| process.executes());
        let Some((&pid, _)) = running.find(|(_, process)| process.name.0.parse() == Ok(vm)) else {
            return false;
        };
        table.causes.insert(pid, cause);
        drop(table);

        self.end(ProcessId { pid, started: 0 }, GuestEventKind::Lost);
        true
    }

    /// Says why a process has ended that no task has killed.
    pub fn cause_of_end(&self, id: ProcessId) -> Cause {
        self.0.lock().causes.remove(&id.pid).unwrap_or(Cause::Crash)
    }

    pub fn lose_power(&self, host: NodeId) {
        let Table { alive, events, .. } = &mut *self.0.lock();
        let lost = alive.extract_if(.., |_, process| process.host == host);
        events.extend(lost.filter_map(|(_, process)| process.event(GuestEventKind::Lost)));
    }

    /// Kills the processes of a host that `is_recorded` does not know, as a new agent does.
    pub fn end_strays(&self, host: NodeId, is_recorded: impl Fn(u32, &VmName) -> bool) {
        let Table { alive, events, .. } = &mut *self.0.lock();
        let strays = alive.extract_if(.., |pid, process| {
            process.host == host && !is_recorded(*pid, &process.name)
        });
        events.extend(strays.filter_map(|(_, process)| process.event(GuestEventKind::Killed)));
    }

    /// Lets a guest run. No other process may run as the same VM.
    pub fn run(&self, id: ProcessId) {
        let mut table = self.0.lock();
        let Some(process) = table.alive.get_mut(&id.pid) else {
            return;
        };
        process.is_running = true;
        let Some(guest) = process.guest.as_mut().filter(|_| !process.is_frozen) else {
            return;
        };

        let name = process.name.clone();
        event!("node{} runs {name}", process.host);
        if process.boot.is_none() {
            trace::violate(format!(
                "{name} runs in a process that has not become the VM"
            ));
        }
        if let Err(problem) = guest.check_memory() {
            trace::violate(format!("{name} runs with damaged memory: {problem}"));
        }
        guest.compute();
        let moment = guest.moment().id;
        table.note_moment(&name, moment);
        table.note(id, GuestEventKind::Ran);

        let instances = table
            .alive
            .values()
            .filter(|other| other.executes() && other.name == name);
        if instances.count() > 1 {
            trace::violate(format!("{name} runs twice"));
        }
    }

    pub fn stop(&self, id: ProcessId) {
        if let Some(mut process) = self.get(id) {
            process.is_running = false;
        }
    }

    pub fn freeze(&self, id: ProcessId) {
        if let Some(mut process) = self.get(id).filter(|process| !process.is_frozen) {
            event!("node{} freezes {}", process.host, process.name);
            process.is_frozen = true;
        }
    }

    pub fn thaw(&self, id: ProcessId) {
        let Some(mut process) = self.get(id) else {
            return;
        };
        let continues = std::mem::take(&mut process.is_frozen) && process.is_running;
        drop(process);

        if continues {
            self.run(id);
        }
    }

    /// The moment that a VM had at `time`, and all later ones.
    pub fn moments_since(&self, name: &VmName, time: Duration) -> Vec<u64> {
        let table = self.0.lock();
        let all = table.moments.get(name).map_or(&[][..], Vec::as_slice);
        let first = all.partition_point(|(at, _)| *at < time).saturating_sub(1);
        all[first..].iter().map(|(_, moment)| *moment).collect()
    }

    /// Records that a process has become its VM.
    pub fn claim(&self, id: ProcessId, boot: u64) {
        let mut table = self.0.lock();
        let Some(process) = table.alive.get_mut(&id.pid) else {
            return;
        };
        let Some(guest) = &process.guest else { return };
        process.boot = Some(boot);

        let kind = if guest.is_loaded() {
            GuestEventKind::Loaded
        } else {
            GuestEventKind::Booted
        };
        let name = process.name.clone();
        let moment = guest.moment().id;
        table.note_moment(&name, moment);
        table.note(id, kind);
    }

    pub fn note(&self, id: ProcessId, kind: GuestEventKind) {
        self.0.lock().note(id, kind);
    }

    pub fn take_events(&self) -> Vec<GuestEvent> {
        std::mem::take(&mut self.0.lock().events)
    }
}
