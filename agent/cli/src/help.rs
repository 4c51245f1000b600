//! Reads the command line. On a terminal, help has a command's own options and examples before the global options.

use std::io::{self, IsTerminal as _};

use clap::{Args as _, Command, CommandFactory as _, Parser as _, error::ErrorKind};

use crate::args::{Cli, Global};

/// Exits after help, or at an error.
pub fn parse() -> Cli {
    Cli::try_parse().unwrap_or_else(|error| {
        if error.kind() == ErrorKind::DisplayHelp && io::stdout().is_terminal() {
            for_terminal().get_matches();
        }
        error.exit()
    })
}

fn for_terminal() -> Command {
    let list = Command::new("fpagent")
        .disable_help_flag(true)
        .max_term_width(110)
        .next_help_heading("Global options")
        .help_template("{all-args}");
    let globals = Global::augment_args(list).render_help().ansi().to_string();
    append(
        Cli::command().mut_args(|global| global.hide(true)),
        &globals,
    )
}

fn append(command: Command, globals: &str) -> Command {
    let examples = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    command
        .after_help(format!("{examples}\n\n{globals}"))
        .mut_subcommands(|below| append(below, globals))
}
