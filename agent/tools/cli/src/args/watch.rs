//! Arguments of `op`, `console` and `logs`.

use std::time::Duration;

use clap::{Args, Subcommand};
use units::parse_duration;

use super::Change;

/// Help of `op`.
pub const OPERATION_EXAMPLES: &str = "\
Examples:
  fpagent op ls
  fpagent op show 01J9ZK3A
  fpagent op cancel 01J9ZK3A";

/// Help of `logs`.
pub const LOGS_EXAMPLES: &str = "\
Examples:
  fpagent logs demo
  fpagent logs demo -f";

/// Help of `console`.
pub const CONSOLE_EXAMPLES: &str = "\
Examples:
  fpagent console demo
  echo 'uname -a' | fpagent console demo --linger 2s

From a terminal, every key goes to the guest, except Ctrl-], which leaves the console.
Other input is sent unchanged; after its end the console stays open for the time of
--linger. Any number of clients can watch a console, and one at a time can write to it.
For earlier output, see `fpagent logs`.";

/// Subcommands of `op`.
#[derive(Debug, Subcommand)]
pub enum OperationCommand {
    /// List operations, newest first.
    #[command(after_help = "Examples:\n  fpagent op ls")]
    Ls,
    /// Show one operation.
    #[command(after_help = "Examples:\n  fpagent op show 01J9ZK3A")]
    Show {
        /// Id of the operation, or a unique prefix of the id.
        operation: String,
    },
    /// Cancel an operation. If it can no longer be undone, it completes.
    #[command(after_help = "Examples:\n  fpagent op cancel 01J9ZK3A")]
    Cancel {
        /// Id of the operation, or a unique prefix of the id.
        operation: String,
        #[command(flatten)]
        change: Change,
    },
}

/// Arguments of `console`.
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Time to keep printing after the end of the input, if the input is not a terminal.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1s")]
    pub linger: Duration,
}

/// Arguments of `logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Keep printing new output.
    #[arg(long, short)]
    pub follow: bool,
    /// Print the log of this service of the VM's Compose project, in place of the console's.
    #[arg(long, short, value_name = "NAME")]
    pub service: Option<String>,
}
