//! `fpagent`: the daemon, its helpers and its client in one program.

use std::{
    env, io,
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode},
};

use cli::args::{Cli, CliCommand};
use client::failure::chain;
use common::options::RunOptions;
use helpers::{fence, lazy_files, log::say, switch, volume_server};

/// Exit code for an invalid command line or configuration.
const WRONG_USAGE: u8 = 2;

/// The beginnings of the names of the variables that this program reads as settings.
const VARIABLES: [&str; 5] = [
    "FPAGENT_",
    "FORKYPIG_",
    "DOCKER_CONFIG",
    "SSL_CERT_",
    "TMPDIR",
];

fn main() -> ExitCode {
    if let Err(error) = unset_empty_variables() {
        return exit_code(Err(
            anyhow::Error::new(error).context("cannot unset empty variables")
        ));
    }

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

/// Compose and systemd turn unset variables into empty ones, which clap and other libraries take for values. If there are
/// any, the process executes itself without them, because changing its own environment is unsafe.
fn unset_empty_variables() -> io::Result<()> {
    let mut empty =
        Vec::from_iter(env::vars_os().filter_map(|(name, value)| value.is_empty().then_some(name)));
    empty.retain(|name| {
        VARIABLES
            .iter()
            .any(|start| name.as_encoded_bytes().starts_with(start.as_bytes()))
    });
    if empty.is_empty() {
        return Ok(());
    }

    let mut command = Command::new(env::current_exe()?);
    for name in empty {
        command.env_remove(name);
    }
    let mut line = env::args_os();
    Err(command
        .arg0(line.next().unwrap_or_default())
        .args(line)
        .exec())
}

fn run_daemon(typed: RunOptions) -> ExitCode {
    let line = Vec::from_iter(env::args_os());
    let files = Vec::from_iter(
        [&typed.config, &typed.defaults]
            .into_iter()
            .filter_map(Option::as_deref),
    );
    let options = cli::config::load(&line, &files).map_err(|error| chain(&error));

    let prepared = options.and_then(|mut options| {
        cli::join_at_start(&mut options).map_err(|failure| failure.message().to_owned())?;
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
