//! `fpguest entrypoint`: process 1 in the PID namespace of a container image. It reaps orphans until it is told to
//! start, and then becomes the image's program. So programs that a build has left running share the namespace with that
//! program. In the machine of a worktree, it remains, as the program's [`Supervisor`].
//!
//! The program's terminal is the VM's console, so an image whose command is a shell keeps running.

use std::{io, os::unix::process::CommandExt as _, process::exit};

use fp_guest::container::{Config, EntryPoint};
use rustix::{
    system::{RebootCommand, reboot},
    thread::set_current_timer_slack,
};

use super::{
    end::{end_entry_point, end_programs, reap},
    launch::{NOT_STARTED, launch},
    plan::{self, Ending},
    programs::ENTRY_POINT_SLACK,
    supervisor::Supervisor,
    sys::{START, Signals},
};

/// Returns only on an error.
pub fn run() -> io::Result<()> {
    if std::process::id() != 1 {
        return Err(io::Error::other("only `fpguest init` can start this"));
    }
    let signals = Signals::block();
    let mut supervisor: Option<Supervisor> = None;
    loop {
        reap(|process, status| {
            if let Some(supervisor) = &mut supervisor {
                supervisor.note_end(process, status);
            }
        });
        if let Some(supervisor) = supervisor.as_mut().filter(|one| one.is_due()) {
            supervisor.restart(&signals);
        }

        let Some(signal) = signals.wait(None) else {
            continue;
        };
        if let Some(ending) = plan::ending(signal) {
            end_programs(&signals);
            if supervisor.is_some() {
                end_entry_point(&signals);
            }
            // In a PID namespace, this call ends its first process, and its parent learns which call it was.
            reboot(match ending {
                Ending::Reboot => RebootCommand::Restart,
                Ending::PowerOff | Ending::Halt => RebootCommand::PowerOff,
            })?;
        }

        match (signal, &mut supervisor) {
            (START, None) => {
                supervisor = start().unwrap_or_else(|error| {
                    eprintln!("fpguest: cannot start the entry point: {error}");
                    exit(NOT_STARTED);
                });
            }
            (EntryPoint::CHANGED, Some(supervisor)) => supervisor.note_change(),
            (EntryPoint::RESTART, Some(supervisor)) => supervisor.restart(&signals),
            _ => {}
        }
    }
}

/// Becomes the image's program. Returns if the image has none, or if it is supervised.
fn start() -> io::Result<Option<Supervisor>> {
    let config = Config::load()?.ok_or_else(|| io::Error::other("this is no container image"))?;
    if config.program().is_empty() {
        return Ok(None);
    }
    set_current_timer_slack(Some(ENTRY_POINT_SLACK))?;
    if config.is_supervised {
        return Ok(Some(Supervisor::start(config)));
    }
    launch(&config, |command| Err(command.exec()))
}
