//! A second parser with only `fork`, `exec` and `dev`, which scripts call thousands of times. Building the parser of all
//! commands takes longer than the rest of such a call's own work.

use clap::{Parser, Subcommand};

use super::{Cli, CliCommand, ExecArgs, ForkArgs, Global, dev::DevArgs};

#[derive(Debug, Parser)]
pub struct FrequentCli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: FrequentCommand,
}

#[derive(Debug, Subcommand)]
enum FrequentCommand {
    Fork(Box<ForkArgs>),
    Exec(Box<ExecArgs>),
    Dev(DevArgs),
}

impl From<FrequentCli> for Cli {
    fn from(FrequentCli { global, command }: FrequentCli) -> Self {
        let command = match command {
            FrequentCommand::Fork(args) => CliCommand::Fork(args),
            FrequentCommand::Exec(args) => CliCommand::Exec(*args),
            FrequentCommand::Dev(args) => CliCommand::Dev(args),
        };
        Self { global, command }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_parsers_read_the_same() {
        for line in [
            "fpagent --timeout 5s fork web -n 3 --spread -o json",
            "fpagent exec -d web --addr unix:///a -- ls --help -o",
        ] {
            let frequent = Cli::from(FrequentCli::try_parse_from(line.split(' ')).unwrap());
            let complete = Cli::try_parse_from(line.split(' ')).unwrap();
            assert_eq!(format!("{frequent:?}"), format!("{complete:?}"));
        }
    }
}
