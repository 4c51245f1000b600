//! The command line of `fpagent`: its options and settings, and all commands that are clients of an agent.

pub mod args;
mod commands;
pub mod config;
mod context;
mod diagram;
mod first_boot;
mod follow;
pub mod help;
mod map;
pub mod offline;
pub mod output;
mod secrets;
mod signals;
mod store_access;
mod talk;
mod terminal;
mod text;
pub mod tree;
pub mod views;

use std::process::ExitCode;

use tokio::runtime::Builder;

use self::args::{CliCommand, Global};
pub use self::commands::join_at_start::join_at_start;

/// Runs a command that is neither the daemon nor one of its helpers.
pub fn run_client(global: Global, command: CliCommand) -> ExitCode {
    let runtime = match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("fpagent: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(commands::execute(global, command)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.kind.is_silent() {
                eprintln!("{}", failure.line());
            }
            ExitCode::from(failure.kind.exit_code())
        }
    }
}
