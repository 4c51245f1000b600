//! `fpguest entrypoint`: process 1 in the PID namespace of a container image. It reaps orphans until it is told to
//! start, and then becomes the image's program. So programs that a build has left running share the namespace with that
//! program.
//!
//! The program's terminal is the VM's console, so an image whose command is a shell keeps running.

use std::{fs, io, os::unix::process::CommandExt as _, process::exit};

use fp_guest::container::Config;
use rustix::{
    mount::{MountFlags, mount},
    system::{RebootCommand, reboot},
    thread::set_current_timer_slack,
};

use super::{
    end::{end_programs, reap},
    plan::{self, Ending},
    programs::ENTRY_POINT_SLACK,
    start::{TERMINAL, open},
    sys::{START, Signals, lead_session},
};
use crate::{agent::users::User, state_directory};

/// Exit code for a program that cannot be started, as in a shell.
const NOT_STARTED: i32 = 127;
/// The names under which images start systemd.
const SYSTEMD: [&str; 4] = [
    "/sbin/init",
    "/usr/sbin/init",
    "/lib/systemd/systemd",
    "/usr/lib/systemd/systemd",
];

/// Returns only on an error.
pub fn run() -> io::Result<()> {
    if std::process::id() != 1 {
        return Err(io::Error::other("only `fpguest init` can start this"));
    }
    let signals = Signals::block();
    loop {
        reap(|_, _| ());
        let Some(signal) = signals.wait(None) else {
            continue;
        };
        let ending = plan::ending(signal);
        if ending.is_some() {
            end_programs(&signals);
        }
        match ending {
            // In a PID namespace, these calls end its first process, and its parent learns which call it was.
            Some(Ending::Reboot) => reboot(RebootCommand::Restart)?,
            Some(Ending::PowerOff | Ending::Halt) => reboot(RebootCommand::PowerOff)?,
            None if signal == START => {
                if let Err(error) = start() {
                    eprintln!("fpguest: cannot start the entry point: {error}");
                    exit(NOT_STARTED);
                }
            }
            None => {}
        }
    }
}

/// Returns if the image has no program.
fn start() -> io::Result<()> {
    let config = Config::load()?.ok_or_else(|| io::Error::other("this is no container image"))?;
    let [program, arguments @ ..] = &config.program()[..] else {
        return Ok(());
    };
    let user = User::find(&config.user).map_err(io::Error::other)?;
    let console = open(TERMINAL)?;
    // Many programs open /dev/stdout.
    user.own(&console)?;
    let mut command = user.command(program.as_ref(), Some(&config));
    // As Docker does for a container with a terminal.
    if config.variables().all(|(name, _)| name != "TERM") {
        command.env("TERM", "xterm");
    }
    if SYSTEMD.contains(program) {
        mount_run()?;
        // systemd then leaves the devices and the root file system alone.
        command.env("container", "other");
    }
    command
        .args(arguments)
        .stdin(console.try_clone()?)
        .stdout(console.try_clone()?)
        .stderr(console);
    set_current_timer_slack(Some(ENTRY_POINT_SLACK))?;
    let error = lead_session(&mut command).exec();
    Err(io::Error::other(format!("{program}: {error}")))
}

/// Puts `/run` into memory. systemd would do that, too, but hide the link to the agent's directory.
fn mount_run() -> io::Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    fs::create_dir_all("/run")?;
    mount("tmpfs", "/run", "tmpfs", flags, c"mode=0755")?;
    state_directory::link()
}
