//! `fpagent dev`: gives each worktree a running machine with its files, and each test a fork of such a machine.
//!
//! ```text
//! Dockerfile --> cold snapshot --> warm snapshot --> the VM of each worktree      (machine)
//!                       '--------> snapshot with a worktree's files --> the VM of each test     (stack)
//! ```
//!
//! The worktrees of a repository share the [`cold`] and the [`warm`] snapshots. [`apply::mirror`] syncs the files. When one of a
//! build's [`inputs`] changes, a [`replacement`] carries the machine's [`data`] over.

mod builds;
mod cold;
mod copies;
mod data;
mod entry_point;
mod files;
mod fixed_copy;
mod inputs;
mod kept;
mod machine;
mod notes;
mod options;
mod outdated;
mod ports;
mod replacement;
mod session;
mod stack;
mod starts;
mod warm;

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
    machine::{Machine, Synced},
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
/// This long after a sync, another one finds out what the servers have made of it. More would keep the machine from sleeping.
const SECOND_LOOK: Duration = Duration::from_secs(3);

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
    let has_choice = options != ApplyOptions::default();
    let done = use_machine(&mut machine, args, has_choice, &subdirectory).await;
    let resumed = machine.abandon_replacement().await;
    done.and(resumed)
}

/// `has_choice` is true if the user has said how to resolve conflicts.
async fn use_machine(
    machine: &mut Machine<'_>,
    args: DevArgs,
    has_choice: bool,
    subdirectory: &Path,
) -> Result<(), Failure> {
    let renewal = match args {
        DevArgs { rm: true, .. } => return interruptible(machine.remove()).await,
        DevArgs { rebuild: true, .. } => Renewal::Rebuild,
        DevArgs { fresh: true, .. } => Renewal::Fresh,
        _ => Renewal::IfOutdated,
    };
    if args.restart {
        interruptible(machine.restart()).await?;
    }

    if !args.command.is_empty() {
        return run_command(machine, renewal, subdirectory, args.command).await;
    }
    if renewal != Renewal::IfOutdated || args.restart || has_choice {
        let synced = interruptible(machine.sync(renewal)).await?;
        let ended = synced.entry_point_end;
        if let Some(problem) = ended.as_ref().filter(|_| args.restart) {
            return Err(Failure::refused(problem, ""));
        }
        warn(ended);
        return synced.problem.map_or(Ok(()), Err);
    }
    match LocalSet::new()
        .run_until(interruptible(watch(machine)))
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
    let (synced, mut program) =
        interruptible(machine.begin_command(renewal, subdirectory, command)).await?;
    warn(warnings(&synced));
    program.interactive = true;
    program.terminal = io::stdin().is_terminal() && io::stdout().is_terminal();

    match (machine.run_command(program).await, synced.problem) {
        (Err(failure), _) if failure.kind.exit_code() != 0 => Err(failure),
        (_, Some(_)) => Err(Failure::refused(
            "the command has succeeded, but `refresh` has failed before it, so it may have run outdated code",
            "",
        )),
        (ran, None) => ran,
    }
}

fn warnings(synced: &Synced) -> Vec<String> {
    let problem = synced
        .problem
        .as_ref()
        .map(|failure| failure.message().to_owned());
    problem
        .into_iter()
        .chain(synced.entry_point_end.clone())
        .collect()
}

fn warn(warnings: impl IntoIterator<Item = String>) {
    for warning in warnings {
        eprintln!("fpagent: warning: {warning}");
    }
}

/// Serves the ports, and syncs whenever the machine is out of date. Ends only if the first sync fails.
async fn watch(machine: &mut Machine<'_>) -> Result<(), Failure> {
    let dev = machine.dev;
    let mut shown = warnings(&machine.sync(Renewal::IfOutdated).await?);
    warn(shown.clone());

    // Cookies ignore ports, so each machine needs a host name of its own.
    let vm = &dev.identity.vm;
    for (port, local) in ports::forward(machine.reach(), vm, &dev.project()?.settings.ports)? {
        dev.context
            .say(format_args!("port {port}: http://{vm}.localhost:{local}"))?;
    }
    eprintln!("sending changes to {vm}; Ctrl-C ends this");

    let mut second_look = Some(Instant::now() + SECOND_LOOK);
    loop {
        let begun = Instant::now();
        let is_stale = machine.is_stale().await;
        let pause = WATCH_PAUSE.max(begun.elapsed() * 5);
        if matches!(is_stale, Ok(true)) {
            second_look = Some(Instant::now() + SECOND_LOOK);
        }

        let synced = match is_stale {
            Ok(false) if second_look.take_if(|time| *time <= begun).is_none() => Ok(shown.clone()),
            Ok(_) => machine
                .sync(Renewal::Never)
                .await
                .map(|synced| warnings(&synced)),
            Err(failure) => Err(failure),
        };
        match synced {
            Ok(now) => {
                warn(
                    now.iter()
                        .filter(|warning| !shown.contains(warning))
                        .cloned(),
                );
                shown = now;
            }
            Err(failure) => {
                eprintln!(
                    "{}\nfpagent: the machine is out of date, and the sync will be repeated",
                    failure.line()
                );
                sleep(25 * WATCH_PAUSE).await;
            }
        }
        sleep(pause).await;
    }
}
