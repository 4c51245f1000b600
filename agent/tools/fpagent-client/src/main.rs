//! `fpagent` without the daemon: the commands that are clients of a cluster.

use std::process::ExitCode;

use cli::{args::Cli, client_only, commands::execute, context::Context};

fn main() -> ExitCode {
    portable::sys::name_service::use_built_in_sources();
    if let Err(failure) = cli::unset_empty_variables() {
        return cli::report(failure);
    }

    match cli::help::parse(client_only::program, option_env!("FP_COMMIT")) {
        Ok(Cli { global, command }) => {
            cli::run(execute(Context::new(global), command, client_only::program))
        }
        Err(error) => match client_only::refusal() {
            Some(failure) if error.use_stderr() => cli::report(failure),
            _ => error.exit(),
        },
    }
}
