//! Implements the commands: one file for each command, or for all commands about one kind of
//! object.

pub mod authority;
pub mod backup;
mod boot_progress;
mod build;
pub mod cert;
mod checksum;
pub mod console;
mod container;
pub mod copy;
mod detached;
mod device;
pub mod doctor;
pub mod events;
pub mod exec;
pub mod fork;
pub mod forward;
mod gateway;
pub mod group;
pub mod image;
pub mod init;
pub mod join;
pub mod keep;
mod layer;
pub mod logs;
mod machine;
pub mod maps;
pub mod node;
pub mod operation;
pub mod owner;
pub mod recover;
pub mod restore;
pub mod snapshot;
pub mod status;
pub mod token;
pub mod tree;
pub mod upload;
pub mod vm;
pub mod wait;

use std::io::{self, Write as _};

use clap::CommandFactory as _;
use client::failure::Failure;

use crate::{
    args::{Cli, Command, Global},
    context::Context,
    map,
};

/// Runs a client command.
///
/// # Errors
/// The failure to print; its kind gives the exit code.
pub async fn execute(global: Global, command: Command) -> Result<(), Failure> {
    let context = Context { global };
    match command {
        Command::Run(_)
        | Command::PageServer { .. }
        | Command::Watchdog
        | Command::Switch { .. } => Err(Failure::usage("this command belongs to the daemon", "")),
        Command::Init(args) => init::run(&context, args),
        Command::Join(args) => join::run(&context, args).await,
        Command::Recover(args) => recover::run(&context, args),
        Command::Backup(args) => backup::run(&context, args).await,
        Command::Restore(args) => restore::run(&context, args),
        Command::Authority(command) => authority::run(&context, command).await,
        Command::Cert(command) => cert::run(&context, command).await,
        Command::Key(command) => gateway::key(&context, command).await,
        Command::Mcp(args) => gateway::mcp(args).await,
        Command::Token(command) => token::run(&context, command).await,
        Command::Status => status::status(&context).await,
        Command::Doctor(args) => doctor::run(&context, args).await,
        Command::Node(command) => node::run(&context, command).await,
        Command::Image(command) => image::run(&context, command).await,
        Command::Layer(command) => layer::run(&context, command).await,
        Command::Device(command) => device::run(&context, command).await,
        Command::Vm(command) => vm::run(&context, command).await,
        Command::Exec(args) => exec::run(&context, args).await,
        Command::Map(args) => map::run(&context, *args).await,
        Command::Maps(command) => maps::run(&context, command).await,
        Command::Cp(args) => copy::run(&context, args).await,
        Command::Forward(args) => forward::run(&context, args).await,
        Command::Fork(args) => fork::run(&context, *args).await,
        Command::Group(command) => group::run(&context, command).await,
        Command::Snapshot(command) => snapshot::run(&context, command).await,
        Command::Tree(args) => tree::run(&context, args).await,
        Command::Keep(args) => keep::keep(&context, args).await,
        Command::Lease(command) => keep::lease(&context, command).await,
        Command::Share(args) => owner::share(&context, args).await,
        Command::Quota(command) => owner::quota(&context, command).await,
        Command::Op(command) => operation::run(&context, command).await,
        Command::Events(args) => events::run(&context, args).await,
        Command::Logs(args) => logs::run(&context, args).await,
        Command::Console(args) => console::run(&context, args).await,
        Command::Man { folder } => {
            std::fs::create_dir_all(&folder)?;
            Ok(clap_mangen::generate_to(Cli::command(), folder)?)
        }
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "fpagent", &mut script);
            Ok(io::stdout().lock().write_all(&script)?)
        }
    }
}
