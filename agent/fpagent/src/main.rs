//! `fpagent`: the daemon, its helpers and its client in one program.

use std::process::ExitCode;

use cli::args::{Cli, CliCommand};
use client::failure::chain;
use common::options::RunOptions;
use helpers::{fence, lazy_files, log::say, switch, volume_server};

/// Exit code for an invalid command line or configuration.
const WRONG_USAGE: u8 = 2;

fn main() -> ExitCode {
    let Cli { global, command } = cli::help::parse(option_env!("FP_COMMIT"));
    match command {
        CliCommand::Run(options) => run_daemon(*options),
        CliCommand::PageServer { data_dir } => exit_code(lazy_files::serve::run(&data_dir)),
        CliCommand::Watchdog => exit_code(fence::watchdog::run()),
        CliCommand::Switch { user, group } => exit_code(switch::serve::run(user.zip(group))),
        CliCommand::EgressProxy { user, qemu_group } => {
            exit_code(egress::serve::run(user, qemu_group).map_err(Into::into))
        }
        CliCommand::VolumeServer { settings } => exit_code(volume_server::run(&settings)),
        command => cli::run_client(global, command),
    }
}

fn run_daemon(options: RunOptions) -> ExitCode {
    let Some(file) = &options.config else {
        return exit_code(agent::run(options));
    };

    let line: Vec<_> = std::env::args_os().collect();
    match cli::config::load(&line, file) {
        Ok(options) => exit_code(agent::run(options)),
        Err(error) => {
            say(format_args!("fpagent: {}", chain(&error)));
            ExitCode::from(WRONG_USAGE)
        }
    }
}

fn exit_code(ended: anyhow::Result<()>) -> ExitCode {
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(format_args!("fpagent: {error:#}"));
            ExitCode::FAILURE
        }
    }
}
