//! Tries on a copy of each state what a user or an agent could ask for at that moment.
//!
//! Many refusals matter only in states that last for milliseconds, such as a reset whose snapshot expires. Random requests
//! seldom hit those. Whatever the state accepts here must obey the same rules as a real request.

use std::sync::Arc;

use domain::{
    Actor, Candidate, Command, DeleteNode, Evict, Eviction, EvictionGround, Expire, Holding, Life,
    NodeId, OperationId, OperationKind, OperationState, Power, PowerAction, Proposal, ResetVm,
    SetPower, State, Vm,
};

use super::{Verdict, limits};
use crate::{coverage::Mark, invariants::promised_copies, runtime::time};

pub fn check(state: &State) -> Verdict {
    for node in state.nodes.keys() {
        remove_node(state, *node).map_err(|problem| format!("removing node{node} {problem}"))?;
        evict_all(state, *node).map_err(|problem| format!("evicting on node{node} {problem}"))?;
    }
    for vm in state.vms.values().filter(|vm| !vm.counts_as_running()) {
        run(state, vm).map_err(|problem| format!("if {} ran, {problem}", vm.id))?;
    }
    expire_snapshots(state)
}

/// Returns the next state, or `None` if the command is refused.
fn attempt(state: &State, command: impl Into<Command>) -> Option<State> {
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: time::wall_clock().as_millis() as u64,
        command: command.into(),
    };
    let mut next = state.clone();
    domain::apply(&mut next, &proposal).ok().map(|_| next)
}

/// Without force, a removal loses no VM, no work of a VM, and no snapshot.
fn remove_node(state: &State, node: NodeId) -> Verdict {
    let has_copy = |vm: &Arc<Vm>| {
        state
            .own_source(vm)
            .is_some_and(|source| source.nodes.len() > 1)
    };
    let has_guest = state.vms.of(node).any(|vm| vm.may_run());
    Mark::RemovalWithCopies.count_if(has_guest && state.vms.of(node).all(has_copy));

    let removal = DeleteNode {
        node: state.node_name(node),
        force: false,
    };
    let Some(next) = attempt(state, removal) else {
        return Ok(());
    };

    // A removal can fail a fork, whose client then gets no children.
    let is_open = |id| {
        state
            .operations
            .get(&id)
            .is_some_and(|fork| fork.state == OperationState::Open)
    };
    for vm in state
        .vms
        .values()
        .filter(|vm| !vm.operation.is_some_and(is_open))
    {
        let kept = next.vms.get(&vm.id);
        if kept.is_none_or(|kept| (kept.power, kept.source) != (vm.power, vm.source)) {
            return Err(format!("would lose work of {}", vm.id));
        }
    }
    let named = state.snapshots.values().filter(|one| one.name.is_some());
    for snapshot in named.filter(|one| one.content.is_some() && !one.is_lost()) {
        if next
            .snapshots
            .get(&snapshot.id)
            .is_none_or(|kept| kept.is_lost())
        {
            return Err(format!("would lose snapshot {}", snapshot.id));
        }
    }
    Ok(())
}

/// An eviction takes no copy that was promised, unless the store has the snapshot.
fn evict_all(state: &State, node: NodeId) -> Verdict {
    let held = || {
        state
            .snapshots
            .values()
            .filter(|one| one.nodes.contains(&node) && !one.is_in_bucket)
    };
    let evictions = held().filter_map(|snapshot| {
        let other = snapshot.nodes.iter().find(|other| **other != node)?;
        Some(Eviction {
            object: Holding::Snapshot(snapshot.id),
            ground: EvictionGround::HeldBy(*other),
        })
    });
    let evictions = evictions.collect();
    let Some(next) = attempt(state, Evict { node, evictions }) else {
        return Ok(());
    };

    for snapshot in held() {
        let promised = promised_copies(state, snapshot);
        Mark::EvictionOfPromise.count_if(promised > 1 && promised == snapshot.nodes.len());

        let left = next.snapshots[&snapshot.id].nodes.len();
        if left < promised.min(snapshot.nodes.len()) {
            return Err(format!(
                "would leave {left} of {promised} copies of {}",
                snapshot.id
            ));
        }
    }
    Ok(())
}

/// A VM starts or resumes only within its owner's quota.
fn run(state: &State, vm: &Vm) -> Verdict {
    let command: Command = if vm.power == Power::Suspended {
        let everywhere = state
            .nodes
            .keys()
            .map(|&node| Candidate { node, room: None });
        ResetVm {
            operation: OperationId::from_ulid(u128::MAX >> 1),
            vm: vm.id.to_string(),
            to: None,
            paused: false,
            expires_at: u64::MAX,
            candidates: everywhere.collect(),
            boots_disk: false,
            undo: None,
        }
        .into()
    } else {
        SetPower {
            vm: vm.id.to_string(),
            action: PowerAction::Start,
        }
        .into()
    };
    attempt(state, command).map_or(Ok(()), |next| limits::check(state, &next))
}

/// The end of a snapshot's lifetime takes nothing from a VM or an open reset.
fn expire_snapshots(state: &State) -> Verdict {
    let mut mortal = state.clone();
    for snapshot in state.snapshots.values().filter(|one| one.name.is_some()) {
        if let Some(snapshot) = mortal.snapshots.get_mut(&snapshot.id) {
            Arc::make_mut(snapshot).life = Life::Until(0);
        }
    }
    // The state updates its index of lifetimes at the end of a command, so only the second one sees them.
    let Some(next) = attempt(&mortal, Expire).and_then(|indexed| attempt(&indexed, Expire)) else {
        return Ok(());
    };

    let open = next
        .operations
        .values()
        .filter(|one| one.state == OperationState::Open && one.kind == OperationKind::Reset);
    let sources = next.vms.values().filter_map(|vm| vm.source.snapshot());
    for id in open.map(|one| one.snapshot).chain(sources) {
        let Some(needed) = state.snapshots.get(&id) else {
            continue;
        };
        Mark::ExpiryInUse.count_if(needed.name.is_some());
        if !next.snapshots.contains_key(&id) {
            return Err(format!(
                "the expiry of snapshot {id} would delete it while it is needed"
            ));
        }
    }
    Ok(())
}
