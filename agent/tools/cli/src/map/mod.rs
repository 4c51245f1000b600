//! `fpagent map`: runs a program in many forks of one snapshot, and collects the results.
//!
//! Without `--detach`, this command is an ordinary client of the API. Everything that it creates is
//! kept by a lease, which it renews. If this program, its agent or the leader is lost, the cluster
//! deletes everything when the lease ends. With `--detach`, it hands the map over to the cluster
//! ([`detach`]), and a node runs the same engine.

mod detach;
mod input;
pub(crate) mod shown;

use std::{
    io::{self, Write as _},
    os::unix::ffi::OsStrExt as _,
};

use client::{
    change,
    failure::{Failure, FailureKind},
    map::{
        engine::{Engine, Front, Job},
        forks::Fork,
        items::{Item, Items},
        lease::Lease,
        program::{AttemptError, Broken, MAX_OUTPUT, ProgramOutcome},
        result::{as_lines, result_of_ran},
    },
    progress::Progress,
    reach::Reach,
};
use guest::files::To;
use proto::v1::{CreateSnapshotRequest, ForkRequest, GetSnapshotRequest, MapResult};
use tokio::time::Instant;

use self::{input::inputs, shown::Shown};
use crate::{
    args::{map::MapArgs, work::name_at},
    commands::copy,
    context::Context,
    signals::Ending,
};

/// Exit code after an interruption, as in a shell.
const INTERRUPTED: u8 = 130;

/// Runs a program in forks of a VM or a snapshot.
pub(super) async fn run(context: &Context, args: MapArgs) -> Result<(), Failure> {
    if args.detach {
        return detach::start(context, args).await;
    }

    let inputs = inputs(&args)?;
    let reach = context.reach_for(client::map::CALL_TIMEOUT)?;
    let lease = Lease::take(&reach, args.lease).await?;

    let worked = async {
        let source = source(&reach, &args.source, &lease).await?;
        let job = job(context, &args, source, &lease);
        let front = Here {
            context,
            args: &args,
            shown: Shown::new(context, inputs.len() as u64),
        };
        let items = Items::new(inputs, args.retries, |_| false);
        let engine = Engine::new(&reach, &lease, &job, &front, items);

        let begun = Instant::now();
        engine.carry_out().await?;
        front.shown.tell(begun.elapsed())?;

        let Some(command) = &args.reduce else {
            return Ok(());
        };
        let lines = as_lines(front.shown.results())?;
        let ran = engine.reduce(command, lines).await?;
        front.shown.show_reduced(result_of_ran(0, 1, ran))
    };
    let outcome = tokio::select! {
        outcome = worked => outcome,
        lost = lease.keep() => Err(lost),
        interrupted = interrupted() => Err(interrupted),
    };

    let cleaned = lease.end().await;
    // The first failure is the one to report.
    outcome.and(cleaned)
}

fn job(context: &Context, args: &MapArgs, source: String, lease: &Lease<'_>) -> Job {
    Job {
        forks: ForkRequest {
            source,
            node: args.node.clone(),
            spread: args.spread,
            constraints: Some(args.constraints.clone().into()),
            egress: args.policy.policy(),
            volumes: args.volumes.mounts.clone(),
            no_volumes: args.volumes.no_volumes,
            labels: [("map".to_owned(), lease.id().to_owned())].into(),
            ..ForkRequest::default()
        },
        argv: args.argv(),
        env: args.settings(),
        user: args.user.clone(),
        limit: context.global.timeout,
        retries: args.retries,
        parallel: args.parallel.map(|at_once| at_once as usize),
        most_output: MAX_OUTPUT,
    }
}

/// Returns the snapshot to fork, as the API names it. A VM is captured once, so that all forks
/// start from the same state.
async fn source(reach: &Reach, source: &str, lease: &Lease<'_>) -> Result<String, Failure> {
    // `VM~N` means another snapshot after the VM's next step.
    if source.contains('~') {
        let request = GetSnapshotRequest {
            snapshot: source.to_owned(),
        };
        return Ok(format!(
            "@{}",
            client::ask!(reach, snapshots.get_snapshot, request.clone())?.id
        ));
    }
    if source.contains('@') {
        return Ok(source.to_owned());
    }
    let request = CreateSnapshotRequest {
        vm: source.to_owned(),
        keep: Some(lease.keeps()),
        request_id: lease.request_id("moment"),
        ..CreateSnapshotRequest::default()
    };
    let captured = change!(reach, snapshots.create_snapshot, request)?;
    Ok(format!("@{}", captured.id))
}

async fn interrupted() -> Failure {
    match Ending::new() {
        Ok(mut ending) => ending.next().await,
        Err(error) => return error.into(),
    };
    // After SIGHUP the terminal may be gone.
    let _unseen = writeln!(
        io::stderr(),
        "fpagent: interrupted; its forks are being deleted"
    );
    Failure::new(FailureKind::Guest(INTERRUPTED), "", "")
}

/// Prints the results of a map that this command runs.
struct Here<'a> {
    context: &'a Context,
    args: &'a MapArgs,
    shown: Shown<'a>,
}

impl Front for Here<'_> {
    async fn take(&self, result: MapResult) -> Result<(), Failure> {
        self.shown.show(result)
    }

    /// Copies the path of `--collect` to the item's own directory.
    async fn ended(
        &self,
        item: &Item,
        fork: &Fork,
        ran: &mut ProgramOutcome,
    ) -> Result<(), Broken> {
        let (Some(path), Some(into)) = (&self.args.collect, &self.args.into) else {
            return Ok(());
        };
        let folder = into.join(item.index.to_string());
        if let Err(error) = std::fs::create_dir_all(&folder) {
            let failure = Failure::refused(format!("{}: {error}", folder.display()), "");
            return Err(Broken::Final(failure));
        }
        let path = path.as_bytes().to_vec();
        let to = To::Path {
            name: name_at(&path),
            path: folder,
        };
        let quiet = Progress::none();
        let remote = crate::args::work::Remote::Vm(fork.id.clone());
        match copy::copy_out(self.context, remote, path, to, None, &quiet).await {
            Ok(_) => Ok(()),
            Err(failure) if failure.kind == FailureKind::Unreachable => {
                Err(Broken::Again(AttemptError::Call(failure)))
            }
            Err(failure) => {
                ran.error = format!("nothing was collected: {}", failure.message());
                Ok(())
            }
        }
    }

    async fn may_fork(&self) -> Result<(), Failure> {
        Ok(())
    }

    async fn no_room(&self, why: Failure) -> Result<(), Failure> {
        Err(why)
    }

    async fn unreachable(&self, _why: &Failure) -> bool {
        false
    }

    fn reduced_again(&self, why: &str) {
        self.shown
            .progress
            .aside(|| eprintln!("fpagent: repeating --reduce: {why}"));
    }
}
