//! What the program says where it is only a client: on a Mac, or in the small build for Linux.
//!
//! Both programs have the same commands, so that help, completions and the manual agree. The crate `setup` implements
//! those that need a host.

use clap::{Command, CommandFactory as _};
use client::failure::Failure;

use crate::args::Cli;

/// The commands that need a host with all of their options.
const HOST_COMMANDS: [&str; 7] = [
    "backup",
    "init",
    "join",
    "quickstart",
    "recover",
    "restore",
    "run",
];

/// The failure of a command or an option that only the full program has.
pub fn needs_host(what: &str) -> Failure {
    Failure::usage(
        format!("{what} needs a host, and this fpagent is only a client"),
        "run it on a Linux server with the package fpagent, or use a cluster with `fpagent login URL`",
    )
}

/// The command line, whose help marks the commands that need a host.
pub fn program() -> Command {
    Cli::command().mut_subcommands(|command| {
        if !HOST_COMMANDS.contains(&command.get_name()) {
            return command;
        }
        let about = command
            .get_about()
            .map(ToString::to_string)
            .unwrap_or_default();
        command.about(format!("{about} (only on a host)"))
    })
}

/// Returns the failure of a command line that needs a host, whatever else is wrong with it.
pub fn refusal() -> Option<Failure> {
    let typed = Cli::command().ignore_errors(true).try_get_matches().ok()?;
    let name = typed
        .subcommand_name()
        .filter(|name| HOST_COMMANDS.contains(name))?;
    Some(needs_host(&format!("`fpagent {name}`")))
}
