//! The command line of the full program.

use clap::{Args as _, Command, CommandFactory as _};
use cli::args::Cli;
use common::options::RunOptions;

/// The subcommand that starts the daemon.
pub(crate) const RUN: &str = "run";

/// Describes all commands, with the daemon's options.
pub fn program() -> Command {
    Cli::command().mut_subcommands(|command| {
        if command.get_name() != RUN {
            return command;
        }
        // The options would replace the summary by the comment of their struct.
        let about = command.get_about().cloned().unwrap_or_default();
        RunOptions::augment_args(command)
            .about(about)
            .long_about(None)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn clap_finds_no_fault() {
        super::program().debug_assert();
    }
}
