//! `fpagent group`: forks, shows and deletes groups.

use proto::v1::{CaptureMode, DeleteGroupRequest, ForkGroupRequest, GetGroupRequest, Group};
use serde::Serialize;

use super::fork::all_succeeded;
use crate::{
    args::group::{GroupCommand, GroupForkArgs},
    context::Context,
    views::group::GroupForkView,
};
use client::{ask, change, failure::Failure, progress::Progress};

pub(crate) async fn run(context: &Context, command: GroupCommand) -> Result<(), Failure> {
    match command {
        GroupCommand::Fork(args) => fork(context, *args).await,
        GroupCommand::Ls => {
            let reach = context.reach()?;
            let listed = reach.call(async |attempt| attempt.list_groups::<Group>().await);
            context.list(&listed.await?)
        }
        GroupCommand::Show { group } => {
            let request = GetGroupRequest { group };
            let reach = context.reach()?;
            let group = ask!(reach, vms.get_group, request.clone())?;
            if context.for_people() {
                context.say(format_args!(
                    "{} of {} on node {}",
                    group.name, group.owner, group.node
                ))?;
                context.list(&group.members)
            } else {
                context.data(&group)
            }
        }
        GroupCommand::Rm {
            group,
            force,
            change,
        } => {
            let request = DeleteGroupRequest {
                group,
                force,
                request_id: change.id(),
            };
            remove(context, request).await
        }
    }
}

async fn fork(context: &Context, args: GroupForkArgs) -> Result<(), Failure> {
    let progress = Progress::spinner(format!("forking group {}", args.group));
    let request = ForkGroupRequest {
        group: args.group,
        count: args.count,
        name: args.name,
        mode: CaptureMode::from(args.mode).into(),
        keep: args.keep.keep(),
        owner: args.owner.owner,
        request_id: args.change.id(),
    };
    let reach = context.reach()?;
    let forked = change!(reach, vms.fork_group, request)?;
    let fork = GroupForkView::from(forked);
    drop(progress);

    if context.for_people() {
        context.list(&fork.copies)?;
        context.say(fork.summary())?;
    } else {
        context.data(&fork)?;
    }
    let counts = (fork.failed(), fork.copies.len());
    all_succeeded("copies", counts, fork.why_failed(), &fork.operation)
}

/// The result of `group rm`, for JSON and YAML.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RemovedView {
    name: String,
    completed: bool,
}

async fn remove(context: &Context, request: DeleteGroupRequest) -> Result<(), Failure> {
    let progress = Progress::spinner(format!("deleting group {}", request.group));
    let reach = context.reach()?;
    let removed = change!(reach, vms.delete_group, request)?;
    drop(progress);

    let view = RemovedView {
        name: request.group,
        completed: removed.completed,
    };
    if context.for_people() {
        let how = if view.completed {
            "deleted"
        } else {
            "deleted; its node removes the VMs when it is back"
        };
        return context.say(format_args!("{} {how}", view.name));
    }
    context.data(&view)
}
