//! Drains nodes before their hosts are switched off, without losing the quorum.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    command::DrainNode,
    ids::NodeId,
    kind::ObjectKind,
    model::{Drain, DrainHow, Millis, Node, State},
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
    } = command;
    let node = names::node(state, node)?;
    let id = node.id;
    if !force {
        state.check_drain(node, voters, silent)?;
    }
    if let Some(node) = state.nodes.get_mut(&id) {
        let node = Arc::make_mut(node);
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
        });
    }
    Ok(Response::Node(id))
}

/// Ends the rest of a node. Never refused: it may have ended already.
pub(super) fn wake(state: &mut State, id: NodeId) -> Outcome {
    let rest = state.nodes.get(&id).and_then(|node| node.drain.as_ref());
    if let Some(DrainHow::Rest { schedulable }) = rest.map(|drain| drain.how)
        && let Some(node) = state.nodes.get_mut(&id)
    {
        let node = Arc::make_mut(node);
        node.drain = None;
        node.schedulable = schedulable;
    }
    Ok(Response::Node(id))
}

impl State {
    /// True if the drain is complete, apart from VMs that could not be moved or suspended.
    pub fn is_drained(&self, node: &Node) -> bool {
        let Some(drain) = &node.drain else {
            return false;
        };
        match drain.how {
            DrainHow::Move => self.vms.count_of(node.id) == 0,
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
