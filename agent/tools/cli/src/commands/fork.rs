//! `fpagent fork`: makes running copies of a VM or a snapshot.

use std::time::Duration;

use proto::v1::{CaptureMode, ForkRequest, GetSnapshotRequest, GetVmRequest, Reason};
use tokio::signal::ctrl_c;

use crate::{
    args::{fork::ForkArgs, layer::stacked},
    context::Context,
    secrets,
    views::fork::{ChildView, ForkView},
};
use client::{ask, change, failure::Failure, progress::Progress};

const NO_AGENT: &str = "no guest agent has answered, so forks may keep their parent's name and keys. They also \
    repeat its random numbers, unless the image boots from its disk and has Linux 5.18 or newer";

/// Time limit for each query that only improves an error message.
const HINT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn run(context: &Context, args: ForkArgs) -> Result<(), Failure> {
    // Read secrets before the progress line starts, because a user may type them into a pipe.
    let request = read_request(args)?;

    let progress = Progress::spinner(format!("forking {}", request.source));
    let fork = tokio::select! {
        fork = send(context, &request) => fork?,
        interrupted = ctrl_c() => {
            interrupted?;
            return Err(interruption(&request));
        }
    };
    drop(progress);

    report(context, &request, &fork)
}

fn read_request(args: ForkArgs) -> Result<ForkRequest, Failure> {
    Ok(ForkRequest {
        source: args.parent,
        count: args.count,
        name: args.name,
        mode: CaptureMode::from(args.mode).into(),
        paused: args.paused,
        boot_disk: args.boot_disk,
        labels: args.labels.into_iter().collect(),
        settings: args.settings.into_iter().collect(),
        secrets: secrets::read(&args.secrets)?,
        owner: args.owner.owner,
        keep: args.keep.keep(),
        renews_ttl: false,
        sleep_after_ms: args.sleep.millis(),
        sandbox: None,
        queue_ms: args.queue.millis(),
        node: args.node,
        spread: args.spread,
        egress: args.policy.policy(),
        layers: stacked(args.layers.layers),
        devices: args.devices.request(),
        volumes: args.volumes.mounts,
        no_volumes: args.volumes.no_volumes,
        cpus: args.size.cpus.unwrap_or(0),
        memory_bytes: args.size.memory.unwrap_or(0),
        disk_bytes: args.size.disk.unwrap_or(0),
        rates: args.rates.rates(),
        checkpoints: args.checkpoints.policy(),
        read_only_volumes: false,
        constraints: Some(args.constraints.into()),
        request_id: args.change.id(),
    })
}

async fn send(context: &Context, request: &ForkRequest) -> Result<ForkView, Failure> {
    let reach = context.reach_queued(request.queue_ms)?;
    let failure = match change!(reach, vms.fork, request) {
        Ok(fork) => return Ok(fork.into()),
        Err(failure) => failure,
    };

    let source = &request.source;
    if failure.reason == Reason::NotFound && lacks_at_sign(context, source).await {
        return Err(failure.and(&format!(
            "to fork the snapshot of this name, write @{source}"
        )));
    }
    Err(failure)
}

/// True if `source` is written as a VM, but only a snapshot has this name or tag. False if that cannot be found out.
async fn lacks_at_sign(context: &Context, source: &str) -> bool {
    if source.contains('@') {
        return false;
    }
    let Ok(reach) = context.reach_for(HINT_TIMEOUT) else {
        return false;
    };

    // The VM may exist: a fork is also refused for a missing node or layer.
    let vm = GetVmRequest { vm: source.into() };
    let snapshot = GetSnapshotRequest {
        snapshot: source.into(),
    };
    ask!(reach, vms.get_vm, vm.clone()).is_err_and(|failure| failure.reason == Reason::NotFound)
        && ask!(reach, snapshots.get_snapshot, snapshot.clone()).is_ok()
}

/// True for a running fork whose guest agent was not asked. Only then are its two times equal.
fn has_no_agent(child: &ChildView) -> bool {
    child.error.is_empty() && child.failed_steps.is_empty() && child.ready_ms == child.running_ms
}

fn report(context: &Context, request: &ForkRequest, fork: &ForkView) -> Result<(), Failure> {
    if !request.paused && fork.children.iter().any(has_no_agent) {
        eprintln!("fpagent: warning: {NO_AGENT}");
    }
    for warning in &fork.warnings {
        eprintln!("fpagent: warning: {warning}");
    }

    if context.for_people() {
        context.list(&fork.children)?;
        context.say(fork.summary())?;
    } else {
        context.data(fork)?;
    }

    let counts = (fork.failed(), fork.children.len());
    all_succeeded("forks", counts, fork.why_failed(), &fork.operation)
}

/// Tells the user what an interrupted fork leaves behind.
fn interruption(request: &ForkRequest) -> Failure {
    let source = &request.source;
    let id = &request.request_id;
    Failure::refused(
        format!("interrupted: the fork of {source} goes on in the cluster"),
        &format!(
            "`fpagent tree {source}` shows its VMs, and `fpagent vm rm` deletes them; to wait for it, \
             repeat the command with --request-id {id}"
        ),
    )
}

/// Returns a failure if some of `all` items failed, with the reason `why` of the first one.
pub(super) fn all_succeeded(
    what: &str,
    (failed, all): (usize, usize),
    why: Option<&str>,
    operation: &str,
) -> Result<(), Failure> {
    let Some(why) = why else {
        return Ok(());
    };
    Err(Failure::refused(
        format!("{failed} of {all} {what} failed: {why}"),
        &format!("`fpagent op show {operation}` has the details"),
    ))
}
