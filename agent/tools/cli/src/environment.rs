//! Cleans the environment before the command line is read.

use std::{env, os::unix::process::CommandExt as _, process::Command};

use client::failure::Failure;

/// The beginnings of the names of the variables that this program reads as settings.
const VARIABLES: [&str; 5] = [
    "FPAGENT_",
    "FORKYPIG_",
    "DOCKER_CONFIG",
    "SSL_CERT_",
    "TMPDIR",
];

/// Compose and systemd turn unset variables into empty ones, which clap and other libraries take for values. If there are
/// any, the process executes itself without them, because changing its own environment is unsafe.
pub fn unset_empty_variables() -> Result<(), Failure> {
    let mut empty =
        Vec::from_iter(env::vars_os().filter_map(|(name, value)| value.is_empty().then_some(name)));
    empty.retain(|name| {
        VARIABLES
            .iter()
            .any(|start| name.as_encoded_bytes().starts_with(start.as_bytes()))
    });
    // That is the result of a failed `$(fpagent key create)`, and must not select the key of a login.
    empty.retain(|name| name != "FORKYPIG_KEY");
    if empty.is_empty() {
        return Ok(());
    }

    let cannot = |error| Failure::refused(format!("cannot unset empty variables: {error}"), "");
    let mut command = Command::new(portable::sys::program::own_path().map_err(cannot)?);
    for name in empty {
        command.env_remove(name);
    }
    let mut line = env::args_os();
    Err(cannot(
        command
            .arg0(line.next().unwrap_or_default())
            .args(line)
            .exec(),
    ))
}
