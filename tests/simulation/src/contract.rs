//! What the model of a hypervisor must have in common with QEMU. The same steps run on one node with each, and must leave the
//! same phase in the cluster's state, and the same record in the VM's directory.

use anyhow::{Context as _, ensure};
use qemu::{
    exits::Cause,
    record::{Stage, VmRecord},
};

use self::Step::*;

/// Each step concerns one VM.
#[derive(Debug, Clone, Copy)]
pub enum Step {
    Create,
    /// Creates the VM as a fork of `parent`.
    Fork {
        paused: bool,
    },
    /// Creates the snapshot `kept`.
    Snapshot,
    /// Goes back to `kept`.
    Reset,
    Pause,
    Resume,
    Suspend,
    Stop,
    Start,
    KillProcess,
    RestartAgent,
}

/// A node with one of the hypervisors.
pub trait Rig {
    fn take(&mut self, step: Step, vm: &str) -> anyhow::Result<()>;

    /// Waits until the VM has `phase`, and returns its record.
    fn record_in(&mut self, vm: &str, phase: &str) -> anyhow::Result<VmRecord>;
}

/// What a step does to a VM's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Process {
    New,
    Same,
    Ended(Cause),
}

/// Each step with its VM, and that VM's phase, boot and process afterwards.
const STEPS: [(Step, &str, &str, u64, Process); 18] = [
    (Create, "parent", "running", 1, Process::New),
    (Snapshot, "parent", "running", 1, Process::Same),
    (Fork { paused: true }, "idle", "paused", 1, Process::New),
    (Pause, "parent", "paused", 1, Process::Same),
    (Fork { paused: false }, "child", "running", 1, Process::New),
    (RestartAgent, "parent", "paused", 1, Process::Same),
    (Resume, "parent", "running", 1, Process::Same),
    (Resume, "idle", "running", 1, Process::Same),
    (Reset, "child", "running", 2, Process::New),
    (Suspend, "child", "suspended", 2, STOPPED),
    (RestartAgent, "child", "suspended", 2, STOPPED),
    (Resume, "child", "running", 3, Process::New),
    (Stop, "child", "stopped", 3, STOPPED),
    (Start, "child", "running", 4, Process::New),
    (KillProcess, "child", "failed", 4, CRASHED),
    (RestartAgent, "child", "failed", 4, CRASHED),
    (Reset, "child", "running", 5, Process::New),
    (RestartAgent, "child", "running", 5, Process::Same),
];
const STOPPED: Process = Process::Ended(Cause::Stopped);
const CRASHED: Process = Process::Ended(Cause::Crash);

pub fn check(rig: &mut impl Rig) -> anyhow::Result<()> {
    let mut known = Vec::new();
    for (step, vm, phase, boot, process) in STEPS {
        let record = rig.take(step, vm).and_then(|()| rig.record_in(vm, phase));
        let record = record.with_context(|| format!("{step:?} of {vm}"))?;

        let found = match (&record.stage, record.process, &record.exits.last) {
            (Stage::Running, Some(id), _) if known.contains(&id) => Some(Process::Same),
            (Stage::Running, Some(_), _) => Some(Process::New),
            (Stage::Ended, None, Some(end)) => Some(Process::Ended(end.cause)),
            _ => None,
        };
        known.extend(record.process);

        let is_right = found == Some(process)
            && record.boot == boot
            && record.has_run
            && record.stays_paused == (phase == "suspended");
        ensure!(is_right, "{step:?} of {vm} leaves {found:?} and {record:?}");
    }
    Ok(())
}
