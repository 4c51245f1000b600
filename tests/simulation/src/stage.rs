//! The steps with which directed scenarios set their scenes.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use domain::{Ha, NodeId, OperationState, Phase, Vm};
use futures::FutureExt as _;
use proto::v1::{self, PowerAction};

use crate::{
    faults::{self, Kind},
    requests::Request,
    workload,
    world::{IMAGE, World},
};

/// The ephemeral node that each scenario has beside three voters.
pub const SPOT: NodeId = 4;
pub const SECOND: Duration = Duration::from_secs(1);
/// Time limit for what the cluster does by itself.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Population {
    /// It has checkpoints and a named snapshot.
    pub running: String,
    pub protected: String,
}

/// Gives [`SPOT`] a VM of each kind and in each state.
pub fn populate(world: &mut World) -> anyhow::Result<Population> {
    for (group, action) in [
        ("", PowerAction::Pause),
        ("", PowerAction::Stop),
        ("app", PowerAction::Resume),
        ("app", PowerAction::Stop),
    ] {
        let vm = world.demand(v1::CreateVmRequest {
            node: name(SPOT),
            group: group.to_owned(),
            ..workload::creation(IMAGE)
        })?;
        world.demand(workload::power(vm, action))?;
    }
    let suspended = create(world, SPOT)?;
    world.demand(workload::suspension(suspended))?;

    let running = create(world, SPOT)?;
    snapshot(world, &running, 0)?;
    world.demand(workload::checkpoints(running.clone()))?;
    for _ in 0..4 {
        world.end_step(&*find(world, &running)?);
        world.run_for(SECOND / 4)?;
        world.run_until("a checkpoint", TIMEOUT, |world| {
            Ok(world
                .state()
                .operations
                .values()
                .all(|one| one.state != OperationState::Open))
        })?;
    }
    Ok(Population {
        running,
        protected: create_protected(world)?,
    })
}

pub fn name(node: NodeId) -> String {
    format!("node{node}")
}

pub fn find(world: &World, vm: &str) -> anyhow::Result<Arc<Vm>> {
    world
        .state()
        .vms
        .get(&vm.parse()?)
        .cloned()
        .context("a VM is gone")
}

pub fn create(world: &mut World, node: NodeId) -> anyhow::Result<String> {
    world.demand(v1::CreateVmRequest {
        node: name(node),
        ..workload::creation(IMAGE)
    })
}

pub fn create_protected(world: &mut World) -> anyhow::Result<String> {
    let id = create(world, SPOT)?;
    world.demand(workload::protection(id.clone()))?;
    world.run_until("the protection", TIMEOUT, |world| {
        let vm = find(world, &id)?;
        Ok(vm.ha == Ha::Restore && world.state().restore_point(&vm).is_some())
    })?;
    Ok(id)
}

pub fn snapshot(world: &mut World, vm: &str, replicas: u32) -> anyhow::Result<String> {
    let id = world.demand(v1::CreateSnapshotRequest {
        replicas,
        ..workload::capture(vm.to_owned())
    })?;
    Ok(format!("@{id}"))
}

/// Sends a request through a voter, without waiting for its outcome.
pub fn begin(world: &World, request: Request) {
    let mut sender = world.sender();
    sender.through = Some(world.voters());
    world.clients.spawn(sender.send(request).map(drop));
}

/// Does `work` while `node` has a fault.
pub fn during(
    world: &mut World,
    kind: Kind,
    node: NodeId,
    work: impl FnOnce(&mut World) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let repair = faults::cause(kind, node, world)?;
    work(world)?;
    repair.map_or(Ok(()), |repair| repair.carry_out(world))
}

pub fn wait_until_running_elsewhere(world: &mut World, vm: &str) -> anyhow::Result<()> {
    world.run_until("a protected VM to run again", TIMEOUT, |world| {
        find(world, vm).map(|vm| vm.node != SPOT && vm.phase == Phase::Running)
    })
}

pub fn wait_until_drained(world: &mut World) -> anyhow::Result<()> {
    world.run_until("the drain", TIMEOUT, |world| {
        let state = world.state();
        Ok(state.is_drained(&state.nodes[&SPOT]))
    })
}
