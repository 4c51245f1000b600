//! `fpagent`: the daemon, its helpers and its client in one program.

use std::{env, process::ExitCode};

use cli::args::{Cli, CliCommand};
use client::failure::chain;
use helpers::{fence, lazy_files, log::say, switch, volume_server};

/// Exit code for an invalid command line or configuration.
const WRONG_USAGE: u8 = 2;

fn main() -> ExitCode {
    if let Err(failure) = cli::unset_empty_variables() {
        return cli::report(failure);
    }

    let parsed = cli::help::parse(setup::program, option_env!("FP_COMMIT"));
    let Cli { global, command } = parsed.unwrap_or_else(|error| error.exit());
    match command {
        CliCommand::Run => run_daemon(),
        CliCommand::PageServer { data_dir } => exit_code(lazy_files::serve::run(&data_dir)),
        CliCommand::Watchdog => exit_code(fence::watchdog::run()),
        CliCommand::Switch { user, group } => exit_code(switch::serve::run(user.zip(group))),
        CliCommand::EgressProxy { user } => exit_code(egress::serve::run(user).map_err(Into::into)),
        CliCommand::VolumeServer { settings } => exit_code(volume_server::run(&settings)),
        command => cli::run(setup::execute(global, command)),
    }
}

fn run_daemon() -> ExitCode {
    let line = Vec::from_iter(env::args_os());
    let options = setup::config::of_command_line(&line).map_err(|error| chain(&error));

    let prepared = options.and_then(|mut options| {
        setup::join_at_start(&mut options).map_err(|failure| failure.message().to_owned())?;
        Ok(options)
    });
    match prepared {
        Ok(options) => exit_code(agent::run(options)),
        Err(problem) => {
            say(format_args!("fpagent: {problem}"));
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
