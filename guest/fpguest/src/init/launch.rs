//! Starts the program of a container image, with the VM's console as its terminal.

use std::{fs, io, process::Command};

use fp_guest::container::Config;
use rustix::mount::{MountFlags, mount};

use super::{
    start::{TERMINAL, open},
    sys::lead_session,
};
use crate::{agent::users::User, state_directory};

/// Exit code for a program that cannot be started, as in a shell.
pub(super) const NOT_STARTED: i32 = 127;
/// The names under which images start systemd.
const SYSTEMD: [&str; 4] = [
    "/sbin/init",
    "/usr/sbin/init",
    "/lib/systemd/systemd",
    "/usr/lib/systemd/systemd",
];

/// Prepares the image's program, and passes it to `run`.
pub(super) fn launch<T>(config: &Config, run: fn(&mut Command) -> io::Result<T>) -> io::Result<T> {
    let [program, arguments @ ..] = &config.program()[..] else {
        return Err(io::ErrorKind::NotFound.into());
    };
    let user = User::find(&config.user).map_err(io::Error::other)?;
    let console = open(TERMINAL)?;
    // Many programs open /dev/stdout.
    user.own(&console)?;
    let mut command = user.command(program.as_ref(), Some(config));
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
    run(lead_session(&mut command)).map_err(|error| io::Error::other(format!("{program}: {error}")))
}

/// Puts `/run` into memory. systemd would do that, too, but hide the link to the agent's directory.
fn mount_run() -> io::Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    fs::create_dir_all("/run")?;
    mount("tmpfs", "/run", "tmpfs", flags, c"mode=0755")?;
    state_directory::link()
}
