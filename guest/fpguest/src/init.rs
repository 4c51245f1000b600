//! `fpguest init`: the first process of a guest that has no other init. Mounts file systems, starts
//! and restarts services, reaps processes, and shuts the machine down. The kernel starts it under
//! the name `init`, from the initrd or from the disk.
//!
//! This process must never end: the kernel panics without its first process, and the host reports a
//! failed VM. The code therefore does not panic. Failed system calls are written to the kernel log,
//! and the process continues.

mod container;
mod end;
pub mod entrypoint;
mod launch;
mod mounts;
mod plan;
mod programs;
mod start;
mod supervisor;
mod sys;
mod system;

use std::{ffi::OsString, path::Path, process::ExitCode, time::Instant};

use rustix::system::{RebootCommand, reboot};

use self::{
    container::Container,
    end::reap,
    plan::{Next, Plan},
    sys::Signals,
    system::System,
};
use crate::agent;

/// Returns whether the program was started as the first process: under the name `init`, or as
/// `fpguest init`.
pub fn is_asked_for(mut words: impl Iterator<Item = OsString>) -> bool {
    let name = words.next().unwrap_or_default();
    Path::new(&name).file_name() == Some("init".as_ref())
        || words.next().is_some_and(|word| word == "init")
}

/// Runs until the machine is shut down.
pub fn run() -> ExitCode {
    if std::process::id() != 1 {
        eprintln!("fpguest init: this command can only run as the first process of a guest");
        return ExitCode::FAILURE;
    }
    let signals = Signals::block();
    let system = System::find();
    mounts::all(system.is_container);
    start::raise_limits();
    start::take_console();
    // Ctrl-Alt-Del then sends a signal to this process instead of resetting the machine.
    start::or_log(
        "cannot disable the reset by Ctrl-Alt-Del",
        reboot(RebootCommand::CadOff),
    );

    let mut container = None;
    if system.is_container {
        // Outside the container, so that it can signal this process.
        start::script("/dev/.forkypig/power-button");
        container = start::or_log("cannot start the container", Container::create());
    }
    let begun = Instant::now();
    // In a starter, the agent completes the boot.
    let rc = (!agent::starter::is_waiting()).then_some(system.rc);
    let mut plan = Plan::new(rc.and_then(start::script), agent::is_wanted());
    if system.is_container {
        plan.omit_shell();
    }
    let ending = loop {
        let mut ending = None;
        reap(|pid, status| {
            plan.ended(pid, begun.elapsed());
            if let Some(container) = container.take_if(|container| container.first == pid) {
                ending = container.ended(status);
            }
        });
        if let Some(ending) = ending {
            break ending;
        }
        let pause = loop {
            match plan.next(begun.elapsed()) {
                Next::Start(service) => {
                    plan.started(
                        service,
                        start::service(service, system.program),
                        begun.elapsed(),
                    );
                }
                Next::Wait(pause) => break pause,
            }
        };
        if let Some(ending) = signals.wait(pause).and_then(plan::ending) {
            break ending;
        }
    };
    end::machine(ending, container, plan.shell(), &signals)
}

#[cfg(test)]
mod tests {
    use super::is_asked_for;

    #[test]
    fn init_is_recognized_by_the_program_name_or_the_first_argument() {
        for (words, asked) in [
            (&["/sbin/init"][..], true),
            (&["init", "splash"], true),
            (&["/bin/fpguest", "init"], true),
            (&["/bin/fpguest", "pulse", "init"], false),
            (&["/bin/fpguest"], false),
            (&["/sbin/init/fpguest"], false),
            (&[], false),
        ] {
            let words = words.iter().map(|word| word.into());
            assert_eq!(is_asked_for(words), asked);
        }
    }
}
