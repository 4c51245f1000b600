//! `fpagent fork`: makes running copies of a VM or a snapshot.

use proto::v1::{CaptureMode, ForkRequest};
use tokio::signal::ctrl_c;

use crate::{
    args::{fork::ForkArgs, layer::stacked},
    context::Context,
    secrets,
    views::fork::{ChildView, ForkView},
};
use client::{failure::Failure, progress::Progress};

const NO_AGENT: &str = "no guest agent has answered, so forks may keep their parent's name and keys. They also repeat its \
                        random numbers, unless the image boots from its disk and has Linux 5.18 or newer";

pub(crate) async fn run(context: &Context, args: ForkArgs) -> Result<(), Failure> {
    // Read secrets before the progress line starts, because a user may type them into a pipe.
    let secrets = secrets::read(&args.secrets)?;
    let progress = Progress::spinner(format!("forking {}", args.parent));
    let request = ForkRequest {
        source: args.parent,
        count: args.count,
        name: args.name,
        mode: CaptureMode::from(args.mode).into(),
        paused: args.paused,
        labels: args.labels.into_iter().collect(),
        settings: args.settings.into_iter().collect(),
        secrets,
        owner: args.owner.owner,
        keep: args.keep.keep(),
        sleep_after_ms: args.sleep.millis(),
        sandbox: None,
        queue_ms: args.queue.millis(),
        node: args.node,
        spread: args.spread,
        egress: args.policy.policy(),
        layers: stacked(args.layers.layers),
        devices: args.devices.request(),
        constraints: Some(args.constraints.into()),
        request_id: args.change.id(),
    };
    let reach = context.reach_queued(request.queue_ms)?;
    let forked = reach.change(&request.request_id, async |attempt| {
        attempt.vms().fork(attempt.request(request.clone())).await
    });
    let forked = tokio::select! {
        forked = forked => forked?,
        interrupted = ctrl_c() => {
            interrupted?;
            return Err(left(&request));
        }
    };
    let fork = ForkView::from(forked);
    drop(progress);
    // The two times are equal if no guest agent was asked.
    let is_unchanged = |child: &ChildView| {
        child.error.is_empty()
            && child.failed_steps.is_empty()
            && child.ready_ms == child.running_ms
    };
    if !request.paused && fork.children.iter().any(is_unchanged) {
        eprintln!("fpagent: warning: {NO_AGENT}");
    }
    if context.for_people() {
        context.list(&fork.children)?;
        context.say(fork.summary())?;
    } else {
        context.data(&fork)?;
    }
    let counts = (fork.failed(), fork.children.len());
    all_succeeded("forks", counts, fork.why_failed(), &fork.operation)
}

/// Tells the user what an interrupted fork leaves behind.
fn left(request: &ForkRequest) -> Failure {
    let (source, id) = (&request.source, &request.request_id);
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
