//! `fpagent df` and `fpagent prune`.

use std::time::Duration;

use client::{ask, failure::Failure, progress::Progress};
use proto::v1::{GetSpaceRequest, PruneRequest};

use crate::{
    args::space::{DfArgs, PruneArgs},
    context::Context,
    views::space::{PrunedView, SpaceView},
};

/// Default time limit for pruning, which takes the nodes in turn.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) async fn df(context: &Context, args: DfArgs) -> Result<(), Failure> {
    let reach = context.reach()?;
    let request = GetSpaceRequest {
        node: args.node.unwrap_or_default(),
        items: args.verbose,
    };
    let mut answers = ask!(reach, space.get_space, request.clone())?;
    let mut view = SpaceView::default();
    while let Some(node) = answers.message().await? {
        view.add(node);
    }

    if !context.for_people() {
        return context.data(&view);
    }
    if args.verbose {
        context.list(&view.objects)?;
    } else {
        context.list(&view.items)?;
    }

    let notes: Vec<String> = view.nodes.iter().filter_map(|node| node.text()).collect();
    if notes.is_empty() {
        return Ok(());
    }
    context.say(format_args!("\n{}", notes.join("\n")))
}

pub(crate) async fn prune(context: &Context, args: PruneArgs) -> Result<(), Failure> {
    let reach = context.reach_for(context.global.timeout.unwrap_or(PRUNE_TIMEOUT))?;
    let request = PruneRequest {
        node: args.node.unwrap_or_default(),
        unused_for_ms: args.unused_for.map_or(0, units::millis),
        dry_run: args.dry_run,
    };

    let progress = Progress::spinner("looking for spare copies and caches");
    let mut answers = ask!(reach, space.prune, request.clone())?;
    let mut view = PrunedView {
        dry_run: args.dry_run,
        ..PrunedView::default()
    };
    while let Some(node) = answers.message().await? {
        view.add(node);
    }
    drop(progress);

    if context.for_people() {
        if !view.items.is_empty() {
            context.list(&view.items)?;
        }
        context.say(view.text())?;
    } else {
        context.data(&view)?;
    }

    if view.problems.is_empty() {
        return Ok(());
    }
    Err(Failure::refused(
        view.problems.join("; "),
        "check `fpagent node ls`, then repeat with --node",
    ))
}
