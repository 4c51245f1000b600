//! `fpagent dev`: gives each worktree a running machine with its files, and each test a fork of such a machine.
//!
//! ```text
//! Dockerfile --> cold snapshot --> warm snapshot --> the VM of each worktree      (machine)
//!                       '--------> snapshot with a worktree's files --> the VM of each test     (stack)
//! ```
//!
//! [`snapshots`] builds the first three, which all worktrees of a repository share. [`apply::mirror`] syncs the files.

mod inputs;
mod kept;
mod machine;
mod ports;
mod session;
mod snapshots;
mod stack;
mod starts;

use std::{
    env,
    ffi::OsString,
    io::{self, IsTerminal as _},
    path::{Path, PathBuf},
    time::Duration,
};

use apply::mirror::Worktree;
use builder::work::refused;
use client::failure::{Failure, FailureKind};
use proto::v1::{ApplyOptions, Reason};
use tokio::{
    task::LocalSet,
    time::{Instant, sleep},
};

use self::{
    machine::Machine,
    session::{Dev, Renewal},
};
use super::worktree_vm;
use crate::{
    args::dev::DevArgs,
    context::Context,
    project::{EXAMPLE, FILE, Identity},
    signals::interruptible,
};

/// The least pause between two looks at the worktree.
const WATCH_PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run(context: &Context, args: DevArgs) -> Result<(), Failure> {
    let identity = Identity::find().inspect_err(|failure| {
        if failure.reason == Reason::NotFound {
            eprintln!("An example of {FILE}:\n\n{EXAMPLE}");
        }
    })?;
    worktree_vm::register(&identity)?;
    let here = env::current_dir()?;
    let subdirectory =
        PathBuf::from_iter(here.components().skip(identity.root.components().count()));
    let worktree = Worktree {
        root: identity.root.clone(),
        state: identity.state.clone(),
        records: super::apply::records()?,
        rule_files: identity.rule_files().map_err(refused)?,
    };
    let dev = Dev {
        context,
        identity,
        worktree,
    };
    if let Some(snapshot) = args.stack {
        return LocalSet::new().run_until(stack::run(&dev, snapshot)).await;
    }

    let options = ApplyOptions {
        on_conflict: super::apply::on_conflict(args.markers, args.ours, args.theirs).into(),
        ..ApplyOptions::default()
    };
    let mut machine = Machine::new(&dev, options)?;
    let renewal = match args {
        DevArgs { rm: true, .. } => return interruptible(machine.remove()).await,
        DevArgs { rebuild: true, .. } => Renewal::Rebuild,
        DevArgs { fresh: true, .. } => Renewal::Fresh,
        _ => Renewal::IfStale,
    };

    if !args.command.is_empty() {
        return run_command(&mut machine, renewal, &subdirectory, args.command).await;
    }
    if renewal != Renewal::IfStale || options != ApplyOptions::default() {
        return interruptible(machine.sync(renewal)).await;
    }
    match LocalSet::new()
        .run_until(interruptible(watch(&dev, &mut machine)))
        .await
    {
        Err(failure) if matches!(failure.kind, FailureKind::Guest(_)) => machine.finish().await,
        ended => ended,
    }
}

async fn run_command(
    machine: &mut Machine<'_>,
    renewal: Renewal,
    subdirectory: &Path,
    command: Vec<OsString>,
) -> Result<(), Failure> {
    let mut program = interruptible(machine.begin_command(renewal, subdirectory, command)).await?;
    program.interactive = true;
    program.terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
    machine.run_command(program).await
}

/// Serves the ports, and syncs whenever the machine is out of date. Ends only if the first sync fails.
async fn watch(dev: &Dev<'_>, machine: &mut Machine<'_>) -> Result<(), Failure> {
    machine.sync(Renewal::IfStale).await?;

    // Cookies ignore ports, so each machine needs a host name of its own.
    let vm = &dev.identity.vm;
    for (port, local) in ports::forward(machine.reach(), vm, &dev.project()?.settings.ports)? {
        dev.context
            .say(format_args!("port {port}: http://{vm}.localhost:{local}"))?;
    }
    eprintln!("sending changes to {vm}; Ctrl-C ends this");

    loop {
        let begun = Instant::now();
        let is_stale = machine.is_stale().await;
        let pause = WATCH_PAUSE.max(begun.elapsed() * 5);
        let synced = match is_stale {
            Ok(true) => machine.sync(Renewal::IfStale).await,
            other => other.map(drop),
        };
        if let Err(failure) = synced {
            eprintln!(
                "{}\nfpagent: the machine is out of date, and the sync will be repeated",
                failure.line()
            );
            sleep(25 * WATCH_PAUSE).await;
        }
        sleep(pause).await;
    }
}
