//! Implements the commands: one file for each command, or for all commands about one kind of
//! object.

mod apply;
mod archive;
pub mod authority;
mod bench;
mod boot_progress;
mod build;
pub mod cert;
mod checksum;
pub mod console;
pub mod copy;
mod copy_check;
mod detached;
mod dev;
mod device;
pub mod doctor;
mod egress;
pub mod events;
pub mod exec;
pub mod fork;
pub mod forward;
mod gateway;
pub mod group;
mod history;
pub mod image;
mod input;
mod isolation;
pub mod keep;
mod layer;
mod login;
pub mod logs;
pub mod maps;
pub mod node;
pub mod operation;
pub mod owner;
mod removal;
mod screenshot;
mod secret;
mod service;
pub mod snapshot;
mod space;
mod ssh;
pub mod status;
pub mod store;
mod template;
pub mod token;
mod top;
pub mod tree;
pub mod vm;
mod vnc;
mod volume;
pub mod wait;
mod worktree_vm;

use std::io::{self, Write as _};

use clap::Command;
use client::failure::Failure;

use crate::{
    args::{
        CliCommand,
        work::{CopySide, Remote},
    },
    client_only::needs_host,
    context::Context,
    map,
};

/// Runs a client command. `program` describes the command line, for completions and manual pages.
///
/// # Errors
/// The failure to print; its kind gives the exit code.
pub async fn execute(
    context: Context,
    command: CliCommand,
    program: fn() -> Command,
) -> Result<(), Failure> {
    if let CliCommand::Forward(args) = &command {
        worktree_vm::renew(&context, &args.vm).await?;
    }
    let _worktrees_lock = match changed_vm(&command) {
        Some(vm) => worktree_vm::hold(&context, &vm).await?,
        None => None,
    };

    match command {
        // The full program takes these before they get here.
        CliCommand::Run
        | CliCommand::PageServer { .. }
        | CliCommand::Watchdog
        | CliCommand::EgressProxy { .. }
        | CliCommand::VolumeServer { .. }
        | CliCommand::Switch { .. }
        | CliCommand::BuildWorker
        | CliCommand::CheckKernel
        | CliCommand::Quickstart(_)
        | CliCommand::Init(_)
        | CliCommand::Join(_)
        | CliCommand::Recover(_)
        | CliCommand::Backup(_)
        | CliCommand::Restore(_) => Err(needs_host("this command")),
        CliCommand::Login(args) => login::login(&context, args).await,
        CliCommand::Logout { name } => login::logout(&context, name),
        CliCommand::Store(command) => store::run(&context, command).await,
        CliCommand::Authority(command) => authority::run(&context, command).await,
        CliCommand::Cert(command) => cert::run(&context, command).await,
        CliCommand::Key(command) => gateway::key(&context, command).await,
        CliCommand::Mcp(args) => gateway::mcp(&context, args).await,
        CliCommand::Token(command) => token::run(&context, command).await,
        CliCommand::Status => status::status(&context).await,
        CliCommand::Doctor(args) => doctor::run(&context, args).await,
        CliCommand::Bench(args) => bench::run(&context, args).await,
        CliCommand::Node(command) => node::run(&context, command).await,
        CliCommand::Df(args) => space::df(&context, args).await,
        CliCommand::Prune(args) => space::prune(&context, args).await,
        CliCommand::Image(command) => image::run(&context, command).await,
        CliCommand::Layer(command) => layer::run(&context, command).await,
        CliCommand::Volume(command) => volume::run(&context, command).await,
        CliCommand::Device(command) => device::run(&context, command).await,
        CliCommand::Vm(command) => vm::run(&context, command).await,
        CliCommand::Exec(args) => exec::run(&context, args).await,
        CliCommand::Dev(args) => dev::run(&context, args).await,
        CliCommand::Map(args) => map::run(&context, *args).await,
        CliCommand::Maps(command) => maps::run(&context, command).await,
        CliCommand::Cp(args) => copy::run(&context, args).await,
        CliCommand::Forward(args) => forward::run(&context, args).await,
        CliCommand::Ssh(args) => ssh::connect(&context, args),
        CliCommand::SshConfig(args) => ssh::config(&context, &args),
        CliCommand::SshServer(args) => ssh::serve(&context, args).await,
        CliCommand::ReadProject => build::read_project(),
        CliCommand::Screenshot(args) => screenshot::run(&context, args).await,
        CliCommand::Input(args) => input::run(&context, args).await,
        CliCommand::Vnc(args) => vnc::run(&context, args).await,
        CliCommand::Fork(args) => fork::run(&context, *args).await,
        CliCommand::Group(command) => group::run(&context, command).await,
        CliCommand::Snapshot(command) => snapshot::run(&context, command).await,
        CliCommand::Tree(args) => tree::run(&context, args).await,
        CliCommand::Top => top::run(&context).await,
        CliCommand::Open { url } => gateway::open(&context, url).await,
        CliCommand::Log { source } => history::log(&context, source).await,
        CliCommand::Diff(args) => history::diff(&context, args).await,
        CliCommand::Checkpoints(command) => history::checkpoints(&context, command).await,
        CliCommand::Undo(args) => history::undo(&context, args).await,
        CliCommand::Bisect(args) => history::bisect(&context, args).await,
        CliCommand::Apply(args) => apply::run(&context, args).await,
        CliCommand::Push(args) => archive::push(&context, args).await,
        CliCommand::Pull(args) => archive::pull(&context, args).await,
        CliCommand::Keep(args) => keep::keep(&context, args).await,
        CliCommand::Lease(command) => keep::lease(&context, command).await,
        CliCommand::Share(args) => owner::share(&context, args).await,
        CliCommand::Unshare(grant) => owner::unshare(&context, grant).await,
        CliCommand::Quota(command) => owner::quota(&context, command).await,
        CliCommand::Limit(command) => egress::limit(&context, command).await,
        CliCommand::Secret(command) => secret::run(&context, command).await,
        CliCommand::Template(command) => template::run(&context, command).await,
        CliCommand::Op(command) => operation::run(&context, command).await,
        CliCommand::Events(args) => events::run(&context, args).await,
        CliCommand::Logs(args) => logs::run(&context, args).await,
        CliCommand::Console(args) => console::run(&context, args).await,
        CliCommand::Man { folder } => {
            std::fs::create_dir_all(&folder)?;
            Ok(clap_mangen::generate_to(program(), folder)?)
        }
        CliCommand::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut program(), "fpagent", &mut script);
            Ok(io::stdout().lock().write_all(&script)?)
        }
    }
}

/// The VM whose files a command can change.
fn changed_vm(command: &CliCommand) -> Option<String> {
    match command {
        CliCommand::Exec(args) if !args.fork.in_fork => Some(args.vm.clone()),
        CliCommand::Console(args) => Some(args.vm.clone()),
        CliCommand::SshServer(args) => args.host.split('.').next().map(str::to_owned),
        CliCommand::Cp(args) => match CopySide::of(&args.destination) {
            CopySide::In {
                remote: Remote::Vm(vm),
                ..
            } => Some(vm),
            _ => None,
        },
        _ => None,
    }
}
