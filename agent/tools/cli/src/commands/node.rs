//! `fpagent node`: shows, labels, drains and removes nodes.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use client::reach::Address;
use proto::v1::{
    CordonNodeRequest, DeleteNodeRequest, DrainNodeRequest, GetNodeRequest, GetStatusRequest,
    LabelNodeRequest, LeaveNodeRequest, LeaveNodeResponse, ListNodesRequest, Node,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    args::{
        Change,
        cluster::{LabelChange, NodeCommand},
    },
    context::Context,
    destination::Destination,
    views::node::{NodeView, leave_lines, removal_lines},
};
use client::{
    ask, change,
    failure::{Failure, FailureKind},
    progress::Progress,
    reach::{Attempt, Reach},
};

pub(crate) async fn run(context: &Context, command: NodeCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        NodeCommand::Ls => {
            let listed = ask!(reach, nodes.list_nodes, ListNodesRequest {})?;
            let nodes: Vec<_> = listed.nodes.into_iter().map(NodeView::from).collect();
            context.list(&nodes)
        }
        NodeCommand::Show { node } => {
            let request = GetNodeRequest { node };
            let shown = ask!(reach, nodes.get_node, request.clone())?;
            context.show(&NodeView::from(shown))
        }

        NodeCommand::Label {
            node,
            labels,
            change,
        } => {
            let request = label_request(node, labels, &change);
            let labelled = change!(reach, nodes.label_node, request)?;
            context.one(NodeView::from(labelled))
        }
        NodeCommand::Cordon { node, change } => cordon(context, node, false, change).await,
        NodeCommand::Uncordon { node, change } => cordon(context, node, true, change).await,

        NodeCommand::Drain {
            node,
            force,
            suspend,
            no_wait,
            change,
        } => {
            let request = DrainNodeRequest {
                node,
                force,
                suspend,
                request_id: change.id(),
            };
            drain(context, request, no_wait).await
        }
        NodeCommand::Leave {
            within,
            check: true,
            ..
        } => check_leave_time(within),
        NodeCommand::Leave {
            node,
            within,
            change,
            check: false,
        } => leave(context, node, within, change).await,
        NodeCommand::Rm {
            node,
            force,
            change,
        } => {
            let request = DeleteNodeRequest {
                node,
                force,
                request_id: change.id(),
            };
            remove(context, &reach, request).await
        }
    }
}

fn label_request(node: String, labels: Vec<LabelChange>, change: &Change) -> LabelNodeRequest {
    let mut set = BTreeMap::new();
    let mut remove = Vec::new();
    for label in labels {
        match label {
            LabelChange::Set(key, value) => drop(set.insert(key, value)),
            LabelChange::Remove(key) => remove.push(key),
        }
    }

    LabelNodeRequest {
        node,
        set,
        remove,
        request_id: change.id(),
    }
}

async fn remove(
    context: &Context,
    reach: &Reach,
    request: DeleteNodeRequest,
) -> Result<(), Failure> {
    let _progress = Progress::spinner(format!("removing {}", request.node));
    let removed = change!(reach, nodes.delete_node, request)?;

    if !context.for_people() {
        return context.data(&removed);
    }
    removal_lines(&removed)
        .into_iter()
        .try_for_each(|line| context.say(line))
}

async fn leave(
    context: &Context,
    node: Option<String>,
    within: Duration,
    change: Change,
) -> Result<(), Failure> {
    let end = Instant::now() + within;
    let node = match node {
        Some(node) => node,
        None => own_node(context, within).await?,
    };
    let request = LeaveNodeRequest {
        node,
        // The API takes 0 as "use the default".
        within_ms: (within.as_millis() as u64).max(1),
        request_id: change.id(),
    };

    // An agent answers a little before the deadline of a call.
    let left = end.saturating_duration_since(Instant::now());
    let reach = context
        .reach_for(left + left / 10 + context.global.timeout())?
        .retrying_for(left);
    let progress = Progress::spinner(format!("moving and saving what {} has", request.node));
    let left = send_leave(&reach, &request, end).await?;
    drop(progress);

    if context.for_people() {
        leave_lines(&left)
            .into_iter()
            .try_for_each(|line| context.say(line))?;
    } else {
        context.data(&left)?;
    }

    let removed = left.removed.unwrap_or_default();
    let losses = [
        removed.vms,
        removed.rolled_back_vms,
        removed.snapshots,
        removed.images,
        removed.volumes,
    ]
    .concat();
    if losses.is_empty() {
        return Ok(());
    }
    Err(Failure::refused(
        format!(
            "{} has left, but could not save {}",
            removed.name,
            losses.join(", ")
        ),
        "their files stay in its data directory",
    ))
}

/// The times that agents accept for a departure.
const LEAVE_TIMES: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(50 * 60);

/// Each attempt passes the time that is left until `end`, when the host is switched off.
async fn send_leave(
    reach: &Reach,
    request: &LeaveNodeRequest,
    end: Instant,
) -> Result<LeaveNodeResponse, Failure> {
    let send = async |attempt: Attempt| {
        let left = end
            .saturating_duration_since(Instant::now())
            .max(*LEAVE_TIMES.start());
        let mut request = request.clone();
        request.within_ms = request
            .within_ms
            .min(units::millis(left).next_multiple_of(100));
        attempt.nodes().leave_node(attempt.request(request)).await
    };
    reach.change(&request.request_id, send).await
}

fn check_leave_time(within: Duration) -> Result<(), Failure> {
    if LEAVE_TIMES.contains(&within) {
        return Ok(());
    }
    Err(Failure::usage(
        "--within must be between 5 seconds and 50 minutes",
        "",
    ))
}

/// The name of this host's node. Over the network, a command might reach any node.
async fn own_node(context: &Context, within: Duration) -> Result<String, Failure> {
    if !matches!(context.destination()?, Destination::Agents(agents) if matches!(agents[..], [Address::Unix(_)]))
    {
        return Err(Failure::usage(
            "name the node that leaves",
            "the name can be left out only with the Unix socket of one agent",
        ));
    }

    let reach = context
        .reach_for(within.max(context.global.timeout()))?
        .retrying_for(within);
    let status = ask!(reach, cluster.get_status, GetStatusRequest::default())?;
    Ok(status.node.unwrap_or_default().name)
}

/// Pause between two queries of a draining node.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

async fn drain(context: &Context, request: DrainNodeRequest, no_wait: bool) -> Result<(), Failure> {
    let reach = context.reach()?;
    let mut node = change!(reach, nodes.drain_node, request)?;
    if no_wait {
        return context.one(NodeView::from(node));
    }

    // The drain continues through restarts and elections.
    let reach = reach.retrying_for(context.global.timeout());
    // No time limit unless the user gives one.
    let deadline = context
        .global
        .timeout
        .map(|timeout| Instant::now() + timeout);
    let before = left_to_drain(&node);
    let progress = Progress::things(format!("draining {}", node.name), before);
    while node.drain.as_ref().is_some_and(|drain| !drain.done) {
        let poll = async {
            sleep(POLL_INTERVAL).await;
            ask!(
                reach,
                nodes.get_node,
                GetNodeRequest {
                    node: node.id.to_string()
                }
            )
        };
        let left = deadline.map_or(Duration::MAX, |end| {
            end.saturating_duration_since(Instant::now())
        });
        let polled = timeout(left, poll).await;
        node = polled.map_err(|_| {
            Failure::new(
                FailureKind::TimedOut,
                format!("{} is not drained yet", node.name),
                "draining continues in the cluster; `fpagent node show` shows its progress",
            )
        })??;
        progress.at(before.saturating_sub(left_to_drain(&node)));
    }
    drop(progress);

    drained_as(context, NodeView::from(node))
}

/// The number of VMs, volumes and last copies on a node.
fn left_to_drain(node: &Node) -> u64 {
    let drain = node.drain.as_ref().filter(|drain| !drain.suspends);
    let copies = drain.map_or(0, |drain| {
        drain.images.len() + drain.snapshots.len() + drain.volumes.len()
    });
    u64::from(node.vms) + copies as u64
}

/// Prints the result of draining, and returns a failure if VMs, volumes or last copies are left.
fn drained_as(context: &Context, node: NodeView) -> Result<(), Failure> {
    if context.for_people() {
        let lines = node.drain.iter().flat_map(|drain| drain.lines(&node.name));
        lines.into_iter().try_for_each(|line| context.say(line))?;
    } else {
        context.data(&node)?;
    }
    match &node.drain {
        None => Err(Failure::refused(
            format!("{} is no longer drained", node.name),
            "it was uncordoned",
        )),
        Some(drain) if !drain.stays.is_empty() => {
            let names: Vec<&str> = drain.stays.iter().map(|one| one.vm.as_str()).collect();
            Err(Failure::refused(
                format!(
                    "{} of its VMs could not be moved from {}: {}",
                    names.len(),
                    node.name,
                    names.join(", ")
                ),
                "free capacity for them, or move or delete them, and drain it again",
            ))
        }
        Some(drain) if !drain.copy_problem.is_empty() => Err(Failure::refused(
            format!(
                "{} still has the only copy of images or snapshots: {}",
                node.name, drain.copy_problem
            ),
            "start, uncordon or add a node with free disk space, or delete them, and drain it again",
        )),
        Some(drain) if !drain.volume_problem.is_empty() => Err(Failure::refused(
            format!("{} still has volumes: {}", node.name, drain.volume_problem),
            "start, uncordon or add a node with free disk space, or delete them, and drain it again",
        )),
        Some(_) => Ok(()),
    }
}

async fn cordon(
    context: &Context,
    node: String,
    schedulable: bool,
    change: Change,
) -> Result<(), Failure> {
    let request = CordonNodeRequest {
        node,
        schedulable,
        request_id: change.id(),
    };
    let reach = context.reach()?;
    let cordoned = change!(reach, nodes.cordon_node, request)?;
    context.one(NodeView::from(cordoned))
}
