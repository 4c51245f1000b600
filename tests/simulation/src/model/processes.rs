//! The QEMU processes of all hosts. They outlive agents, and end with their host.

use std::{collections::BTreeMap, sync::Arc};

use domain::NodeId;
use os::process::ProcessId;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use qemu::names::VmName;

use super::guest::Guest;
use crate::runtime::trace::{self, event};

/// Above the kernel's highest process id, so that the product finds no real process by such an id.
const FIRST_PID: u32 = 5_000_000;

#[derive(Debug)]
pub struct Process {
    pub host: NodeId,
    /// The name of its VM's folder.
    pub name: VmName,
    /// `None` while the process waits for a stream.
    pub guest: Option<Guest>,
    pub is_running: bool,
}

#[derive(Debug, Clone, Default)]
pub struct Processes(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    started: u32,
    alive: BTreeMap<u32, Process>,
    /// The [moment](super::guest::Moment::id) that the guest of each VM has reached.
    moments: BTreeMap<VmName, u64>,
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

    pub fn kill(&self, id: ProcessId) {
        if let Some(process) = self.0.lock().alive.remove(&id.pid) {
            event!("node{} kills the process of {}", process.host, process.name);
        }
    }

    pub fn lose_power(&self, host: NodeId) {
        let mut table = self.0.lock();
        table.alive.retain(|_, process| process.host != host);
    }

    /// Kills the processes of a host that `is_recorded` does not know, as a new agent does.
    pub fn end_strays(&self, host: NodeId, is_recorded: impl Fn(u32, &VmName) -> bool) {
        let mut table = self.0.lock();
        table
            .alive
            .retain(|pid, process| process.host != host || is_recorded(*pid, &process.name));
    }

    /// Lets a guest run. No other process may run as the same VM.
    pub fn run(&self, id: ProcessId) {
        let Table { alive, moments, .. } = &mut *self.0.lock();
        let Some(process) = alive.get_mut(&id.pid) else {
            return;
        };
        let Some(guest) = &mut process.guest else {
            return;
        };

        let name = process.name.clone();
        event!("node{} runs {name}", process.host);
        if let Err(problem) = guest.check_memory() {
            trace::violate(format!("{name} runs with damaged memory: {problem}"));
        }
        guest.compute();
        moments.insert(name.clone(), guest.moment());
        process.is_running = true;

        let instances = alive
            .values()
            .filter(|other| other.is_running && other.name == name);
        if instances.count() > 1 {
            trace::violate(format!("{name} runs twice"));
        }
    }

    pub fn stop(&self, id: ProcessId) {
        if let Some(mut process) = self.get(id) {
            process.is_running = false;
        }
    }

    /// The moment at which a VM's guest has last run, on any host.
    pub fn last_moment(&self, name: &VmName) -> Option<u64> {
        self.0.lock().moments.get(name).copied()
    }

    /// Records that a guest which stays paused is now the VM's.
    pub fn note_moment(&self, name: &VmName, moment: u64) {
        self.0.lock().moments.insert(name.clone(), moment);
    }
}
