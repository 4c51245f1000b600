//! The command line of `fpagent`: all of its options, and the commands that are clients of an agent. Works on Linux and on
//! macOS. The crate `setup` adds the commands that need a host.

pub mod args;
pub mod client_only;
pub mod commands;
pub mod context;
pub mod destination;
mod diagram;
mod environment;
mod first_boot;
mod follow;
mod guest_files;
pub mod help;
mod limited;
mod local_file;
mod logins;
mod map;
pub mod output;
mod project;
mod secrets;
pub mod signals;
mod talk;
mod terminal;
pub mod text;
pub mod tree;
pub mod views;

use std::process::ExitCode;

use client::failure::Failure;
use tokio::runtime::Builder;

pub use self::environment::unset_empty_variables;

/// Runs a command to its end, and prints its failure.
pub fn run(command: impl Future<Output = Result<(), Failure>>) -> ExitCode {
    match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime
            .block_on(command)
            .map_or_else(report, |()| ExitCode::SUCCESS),
        Err(error) => report(Failure::refused(format!("cannot start: {error}"), "")),
    }
}

/// Prints a failure, and returns its exit code.
pub fn report(failure: Failure) -> ExitCode {
    if !failure.kind.is_silent() {
        eprintln!("{}", failure.line());
    }
    ExitCode::from(failure.kind.exit_code())
}
