//! Drains nodes before their hosts are switched off, without losing the quorum.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    command::{DrainNode, ReportDrainCopies, ReportDrainVolumes, WakeNode},
    features::{RETURNING_NODES, SECOND_COPIES},
    ids::NodeId,
    kind::ObjectKind,
    model::{Drain, DrainCopies, DrainHow, Millis, Node, State},
    names,
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

pub(super) fn drain_node(state: &mut State, now: Millis, command: &DrainNode) -> Outcome {
    let &DrainNode {
        ref node,
        ref voters,
        ref silent,
        force,
        rest,
        deadline,
    } = command;
    let node = names::node(state, node)?;
    let id = node.id;
    if !force {
        state.check_drain(node, voters, silent)?;
    }
    let has_files = state.vms.count_of(id) > 0 || state.holdings_of(id).next().is_some();
    let copies = if has_files && !rest && state.has_feature(SECOND_COPIES) {
        DrainCopies::Pending
    } else {
        DrainCopies::Complete
    };
    let may_return = deadline.is_some() && state.has_feature(RETURNING_NODES);
    if let Some(node) = state.nodes.get_mut(&id) {
        let node = Arc::make_mut(node);
        let schedulable_on_return = schedulable_after_reboot(node).filter(|_| may_return);
        let how = match (rest, node.drain.as_ref().map(|before| before.how)) {
            (false, _) => DrainHow::Move,
            (true, Some(same @ DrainHow::Rest { .. })) => same,
            (true, _) => DrainHow::Rest {
                schedulable: node.schedulable,
            },
        };
        node.schedulable = false;
        node.drain = Some(Drain {
            how,
            since: now,
            stays: Default::default(),
            copies,
            volumes_stay: None,
            deadline,
            schedulable_on_return,
        });
    }
    Ok(Response::Node(id))
}

/// Whether a node would accept VMs after a reboot of its host. `None` if it would still be drained.
fn schedulable_after_reboot(node: &Node) -> Option<bool> {
    match &node.drain {
        None => Some(node.schedulable),
        Some(drain) => match drain.how {
            DrainHow::Rest { schedulable } => Some(schedulable),
            DrainHow::Move => drain.schedulable_on_return,
        },
    }
}

/// Lets a cordon outlast the drain during which it was requested.
pub(super) fn keep_cordon(drain: &mut Drain) {
    if let DrainHow::Rest { schedulable } = &mut drain.how {
        *schedulable = false;
    }
    drain.schedulable_on_return = drain.schedulable_on_return.and(Some(false));
}

/// Never refused: the drain may have ended, or may have been requested again.
pub(super) fn report_copies(state: &mut State, report: &ReportDrainCopies) -> Outcome {
    if let Some(drain) = moving_drain(state, report.node, report.since) {
        drain.copies.clone_from(&report.copies);
    }
    Ok(Response::Done)
}

/// Never refused, like [`report_copies`].
pub(super) fn report_volumes(state: &mut State, report: &ReportDrainVolumes) -> Outcome {
    if let Some(drain) = moving_drain(state, report.node, report.since) {
        drain.volumes_stay.clone_from(&report.problem);
    }
    Ok(Response::Done)
}

/// The drain of a node that is leaving, if it was last requested at `since`.
fn moving_drain(state: &mut State, node: NodeId, since: Millis) -> Option<&mut Drain> {
    let node = state
        .nodes
        .get_mut(&node)
        .filter(|node| node.is_leaving())?;
    Arc::make_mut(node)
        .drain
        .as_mut()
        .filter(|drain| drain.since == since)
}

/// Ends the rest or the departure of a node. Never refused: it may have ended already, or been replaced by another drain.
pub(super) fn wake(state: &mut State, command: &WakeNode) -> Outcome {
    let is_meant = |drain: &Drain| match command.departure {
        Some(since) => drain.how == DrainHow::Move && drain.since == since,
        None => drain.how != DrainHow::Move,
    };
    if let Some(node) = state.nodes.get_mut(&command.node)
        && node.drain.as_ref().is_some_and(is_meant)
        && let Some(schedulable) = schedulable_after_reboot(node)
    {
        let node = Arc::make_mut(node);
        node.drain = None;
        node.schedulable = schedulable;
    }
    Ok(Response::Node(command.node))
}

impl State {
    /// True if the drain is complete, apart from VMs that could not be moved or suspended.
    pub fn is_drained(&self, node: &Node) -> bool {
        let Some(drain) = &node.drain else {
            return false;
        };
        match drain.how {
            DrainHow::Move => {
                self.vms.count_of(node.id) == 0
                    && drain.copies == DrainCopies::Complete
                    && self.volumes_to_move(node.id).next().is_none()
            }
            DrainHow::Rest { .. } => !self.vms.of(node.id).any(|vm| vm.may_run()),
        }
    }

    /// Checks that a majority of the voters remains when `node` is switched off. Other drained nodes count as missing,
    /// because they may be switched off at any time.
    ///
    /// # Errors `WrongState`, with the voters that would be missing. Never for a node without a vote or one that is
    /// already drained: it does not reduce the number of remaining voters.
    pub fn check_drain(
        &self,
        node: &Node,
        voters: &[NodeId],
        silent: &[NodeId],
    ) -> Result<(), Rejection> {
        let voters: BTreeSet<NodeId> = voters.iter().copied().collect();
        if !voters.contains(&node.id) || node.drain.is_some() {
            return Ok(());
        }

        let others = voters.iter().filter(|other| **other != node.id);
        let others = others.filter_map(|other| self.nodes.get(other));
        let away: Vec<(String, bool)> = others
            .filter(|other| silent.contains(&other.id) || other.drain.is_some())
            .map(|other| (other.name.clone(), silent.contains(&other.id)))
            .collect();

        let all = voters.len();
        let gone = away.len() + 1;
        let needed = all / 2 + 1;
        if all - gone >= needed {
            return Ok(());
        }

        Err(Rejection::WrongState {
            kind: ObjectKind::Node,
            name: node.name.clone(),
            problem: Problem::DrainLosesQuorum {
                voters: all,
                needed,
                away,
            },
        })
    }
}
