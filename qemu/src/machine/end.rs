//! Ends machines, and finds out why they ended.

use os::{cgroups, oom, process::Exit};

use super::{
    engine::Engine,
    errors::{MachineError, system},
    instance::{Instance, log_tail},
    start::{find_process, reap},
};
use crate::{qmp::ShutdownCause, record::VmRecord};

/// How a machine ended.
#[derive(Debug, Clone)]
pub struct Ending {
    /// Exit status of the process.
    pub exit: Exit,
    /// The reason that QEMU reported before it ended.
    pub cause: Option<ShutdownCause>,
    /// End of QEMU's log.
    pub log: String,
    /// Set if the kernel killed the process because memory was exhausted.
    pub out_of_memory: Option<oom::Cause>,
}

/// Sends `SIGKILL` to the process without waiting until it has ended. The guest stops at once, but the kernel may
/// still be releasing the process's resources when this returns.
pub(super) fn start_kill(vm: &mut Instance) -> Result<(), MachineError> {
    vm.process.kill().map_err(system("cannot kill QEMU"))?;
    vm.was_killed = true;
    // A killed process needs a processor to free its memory.
    vm.raised_priority = Some(vm.raise_priority());
    Ok(())
}

/// Waits until the process has ended. Cancellation safe: dropping the future loses nothing.
pub(super) async fn wait(vm: &mut Instance) -> Result<Ending, MachineError> {
    let mut open = true;
    let exit = loop {
        tokio::select! {
            event = vm.events.recv(), if open => match event {
                Some(event) => vm.note(&event),
                None => open = false,
            },
            exit = vm.process.wait() => break exit.map_err(system("cannot wait for QEMU"))?,
        }
    };

    // No `await` below this line: if the future were dropped there, the exit status would be lost.
    vm.drain_events();
    let out_of_memory = out_of_memory(vm, exit);
    if let Some(cgroup) = &vm.cgroup {
        // A guest that controls such a process can have made it fork.
        if vm.record.copyable_as.is_some() || vm.record.runs_as.is_some() {
            cgroups::kill_all(cgroup);
        }
        vm.engine.cgroups.remove(cgroup);
    }
    Ok(Ending {
        exit,
        cause: vm.reported.shutdown,
        log: log_tail(&vm.dir),
        out_of_memory,
    })
}

/// Finds out whether the kernel killed the process because memory was exhausted. Returns `None` if that cannot be
/// determined.
fn out_of_memory(vm: &Instance, exit: Exit) -> Option<oom::Cause> {
    let killed = matches!(exit, Exit::Signal(libc::SIGKILL) | Exit::Unknown);
    if !killed || vm.was_killed || vm.reported.shutdown.is_some() {
        return None;
    }
    if vm.cgroup.as_deref().is_some_and(cgroups::ran_out_of_memory) {
        return Some(oom::Cause::Group);
    }

    let id = vm.process.id();
    oom::killed(id.pid, id.started).unwrap_or_else(|error| {
        tracing::warn!(
            %error,
            "cannot read the kernel's log to find out whether a VM was killed because memory was exhausted"
        );
        None
    })
}

/// Kills the process that a record names: one that does not answer, or whose start an earlier agent did not complete.
///
/// Sends it no QMP commands: the process may be blocked on something that this agent only provides after it has
/// handled all such processes.
pub async fn kill_recorded(engine: &Engine, record: &VmRecord) -> Result<(), MachineError> {
    let Some(process) = find_process(engine, record)? else {
        return Ok(());
    };

    let cgroup = engine.cgroups.of(process.id().pid);
    process.kill().map_err(system("cannot kill QEMU"))?;
    reap(engine, &process, cgroup.as_deref()).await?;
    Ok(())
}
