//! The commands of `fpagent` that need a host: they prepare a data directory, read the cluster's state or its store
//! themselves, or start an agent. Also the settings of `fpagent run`. All other commands are passed on to the crate `cli`.

mod backup;
pub mod config;
mod doctor;
mod init;
mod join;
mod join_at_start;
mod kernel;
mod offline;
mod program;
mod quickstart;
mod recover;
mod restore;
mod store_access;
mod store_restore;
mod store_set;
mod subprocess;
mod views;

use cli::{
    args::{CliCommand, Global, store::StoreCommand},
    context::Context,
};
use client::failure::Failure;

pub use self::{join_at_start::join_at_start, program::program};

/// Runs a command that is neither the daemon nor one of its servers.
///
/// # Errors
/// The failure to print; its kind gives the exit code.
pub async fn execute(global: Global, command: CliCommand) -> Result<(), Failure> {
    let context = Context::new(global);
    match command {
        CliCommand::Quickstart(args) => quickstart::run(context.global, args).await,
        CliCommand::CheckKernel => kernel::check(),
        CliCommand::Init(args) => init::run(&context, args),
        CliCommand::Join(args) => join::run(&context, args).await,
        CliCommand::Recover(args) => recover::run(&context, args),
        CliCommand::Backup(args) => backup::run(&context, args).await,
        CliCommand::Restore(args) => restore::run(&context, args),
        CliCommand::Store(StoreCommand::Set(args)) => store_set::run(&context, args).await,
        CliCommand::Store(StoreCommand::Restore(args)) => store_restore::run(&context, *args).await,
        CliCommand::Doctor(args) if args.boot || args.qemu_program().is_some() => {
            doctor::run(&context, args).await
        }
        CliCommand::BuildWorker => {
            builder::worker::run(os::sys::spawn::given_descriptor()?.into()).await
        }
        command => cli::commands::execute(context, command, program).await,
    }
}
