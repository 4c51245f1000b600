//! The program `fpagent`: the daemon and its client in one. The code is here and not in `main.rs`, so that tests can
//! build it with failpoints.

pub mod args;
mod bucket_access;
mod commands;
mod compatibility;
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
mod terminal;
mod text;
pub mod tree;
pub mod views;

use std::{io, process::ExitCode, time::Duration};

use agent::{
    daemon::{self, options::RunOptions},
    helpers::{fence, lazy_files, log::say, switch},
};
use client::failure::chain;
use os::sizing::Sizing;
use tokio::runtime::{Builder, Runtime};

use self::args::{Cli, CliCommand, Global};

/// Exit code for an invalid command line or configuration.
const WRONG_USAGE: u8 = 2;
/// How long the agent's end waits for blocked threads. A call to a store's folder never returns while its server hangs.
const THREADS_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the command given on the command line.
pub fn main() -> ExitCode {
    main_with_commit(None)
}

/// Like [`main`]. `--version` names `commit` as the source of the program.
pub fn main_with_commit(commit: Option<&str>) -> ExitCode {
    let Cli { global, command } = help::parse(commit);
    match command {
        CliCommand::Run(options) => match &options.config {
            None => serve(*options),
            Some(file) => {
                let line: Vec<_> = std::env::args_os().collect();
                match config::load(&line, file) {
                    Ok(options) => serve(options),
                    Err(error) => {
                        say(format_args!("fpagent: {}", chain(&error)));
                        ExitCode::from(WRONG_USAGE)
                    }
                }
            }
        },
        CliCommand::PageServer { data_dir } => beside_agent(lazy_files::serve::run(&data_dir)),
        CliCommand::Watchdog => beside_agent(fence::watchdog::run()),
        CliCommand::Switch { user, group } => beside_agent(switch::serve::run(user.zip(group))),
        CliCommand::EgressProxy { user, qemu_group } => {
            beside_agent(egress::serve::run(user, qemu_group).map_err(Into::into))
        }
        CliCommand::VolumeServer { settings } => {
            beside_agent(agent::helpers::volume_server::run(&settings))
        }
        command => ask(global, command),
    }
}

/// Turns the result of a helper process into its exit code.
fn beside_agent(ended: anyhow::Result<()>) -> ExitCode {
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(format_args!("fpagent: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn serve(options: RunOptions) -> ExitCode {
    match run_daemon(options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(format_args!("fpagent: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Work on VMs sometimes blocks, and transfers keep their threads busy. Neither may delay the consensus.
fn run_daemon(options: RunOptions) -> anyhow::Result<()> {
    let sizing = Sizing::here();
    let machines = threads("machines", sizing.processors)?;
    let calls = threads("calls", sizing.call_threads)?;
    let transfers = threads("transfers", sizing.transfer_threads)?;

    let threads = daemon::Threads {
        calls: calls.handle().clone(),
        transfers: transfers.handle().clone(),
    };
    let served = machines.block_on(daemon::run(options, threads));

    for runtime in [calls, transfers, machines] {
        runtime.shutdown_timeout(THREADS_TIMEOUT);
    }
    served
}

/// Creates a runtime with `count` worker threads.
fn threads(name: &str, count: usize) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(count)
        .max_blocking_threads(Sizing::here().blocking_threads)
        .thread_name(name)
        .enable_all()
        .build()
}

fn ask(global: Global, command: CliCommand) -> ExitCode {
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
