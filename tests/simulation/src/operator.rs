//! What operators do by the manual, in a healthy cluster. Each procedure must work with whatever VMs there are.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, bail, ensure};
use domain::{Life, NodeId, Phase, Power, State, Users, Vm};
use futures::future::join_all;
use proto::v1::PowerAction;
use ulid::Ulid;

use crate::{
    coverage::Mark,
    requests::Request,
    runtime::{chance, time, trace::event},
    workload,
    world::{REST_TIMEOUT, World},
};

pub const NOTICE: Duration = Duration::from_secs(50);
/// Longer than the leader waits before it acts on lifetimes and silent nodes.
const RESTORED_TIME: Duration = Duration::from_secs(13);

/// Sends requests until `next` has no further one.
pub fn send_all(world: &mut World, next: impl Fn(&World) -> Option<Request>) -> anyhow::Result<()> {
    let deadline = time::now() + REST_TIMEOUT;
    while let Some(request) = next(world) {
        if let Err(status) = world.run_client(world.sender().send(request))? {
            if time::now() > deadline {
                bail!("a request still fails without faults: {}", status.message());
            }
            world.run_for(Duration::from_millis(200))?;
        }
    }
    Ok(())
}

/// Removes the nodes whose hosts are gone, and ends all drains, cordons, quotas and lifetimes.
pub fn tidy_up(world: &mut World) -> anyhow::Result<()> {
    send_all(world, |world| {
        let state = world.state();
        let mut nodes = state.nodes.values();
        if let Some(lost) = nodes.clone().find(|node| world.hosts[&node.id].is_gone) {
            return Some(workload::forced_removal(lost.name.clone()));
        }
        if let Some(cordoned) = nodes.find(|node| !node.schedulable) {
            return Some(workload::scheduling(cordoned.name.clone(), true));
        }

        let mortal = state.vms.values().find(|vm| vm.life != Life::Unbounded);
        mortal
            .map(|vm| workload::lifetime(vm.id.to_string(), None))
            .or_else(|| workload::lift_quota(&state))
    })?;
    world.wait_for_rest()
}

/// Deletes the VMs whose image or saved state is lost. The oracle has judged those losses.
pub fn delete_ruins(world: &mut World) -> anyhow::Result<()> {
    send_all(world, |world| {
        let state = world.state();
        let ruin = state.vms.values().find(|vm| {
            let source = vm.source.snapshot().map(|id| &state.snapshots[&id]);
            state.images[&vm.spec.image].is_lost() || source.is_some_and(|source| source.is_lost())
        })?;
        Some(workload::deletion(ruin.id.to_string()))
    })
}

/// Fills all quotas, and cordons all nodes.
pub fn restrict(world: &mut World) -> anyhow::Result<()> {
    let state = world.state();
    for owner in workload::OWNERS {
        world.demand(workload::quota(&state, owner, 0))?;
    }
    for node in state.nodes.values() {
        world.demand(workload::scheduling(node.name.clone(), false))?;
    }
    Ok(())
}

/// With capacity and time, a node leaves. The oracle checks that nothing is lost by that.
pub fn depart(world: &mut World, node: NodeId) -> anyhow::Result<()> {
    event!("node{node} leaves");
    world.demand(workload::leave(world.state().node_name(node), NOTICE))?;
    world.run_until("the end of its agent", REST_TIMEOUT, |world| {
        Ok(world.hosts[&node].is_gone)
    })
}

/// Resumes and starts all VMs, so that the oracle sees what they contain.
pub fn revive(world: &mut World) -> anyhow::Result<()> {
    event!("reviving all VMs");
    tidy_up(world)?;
    // A disk that nothing holds on to must have time to vanish.
    world.run_for(Duration::from_millis(200))?;
    send_all(world, |world| reunion(&world.state()))?;
    send_all(world, |world| {
        let state = world.state();
        let vm = state.vms.values().find(|vm| vm.power == Power::Suspended)?;
        Some(workload::power(vm.id.to_string(), PowerAction::Resume))
    })?;

    let sender = world.patient_sender();
    let state = world.state();
    let ended = state
        .vms
        .values()
        .filter(|vm| matches!(vm.phase, Phase::Stopped | Phase::Failed));
    let starts =
        ended.map(|vm| sender.demand(workload::power(vm.id.to_string(), PowerAction::Start)));
    world.run_client(join_all(starts))?;
    world.wait_for_rest()
}

/// Moves a member of a group that an unfinished departure has split.
fn reunion(state: &State) -> Option<Request> {
    let group = |vm: &Vm| vm.group.as_ref().map(|group| group.id);
    state
        .vms
        .values()
        .filter(|vm| vm.group.is_some())
        .find_map(|vm| {
            let first = state.vms.values().find(|other| group(other) == group(vm))?;
            (first.node != vm.node)
                .then(|| workload::moving(vm.id.to_string(), state.node_name(first.node)))
        })
}

/// Restores an old backup, and then one of the present. The first restore must harm nothing, so the second one brings
/// everything back.
pub fn restore_and_return(world: &mut World, backup: &State) -> anyhow::Result<()> {
    world.wait_for_rest()?;
    let present = world.state();
    world.is_restoring = true;
    restore(world, backup)?;
    world.run_for(RESTORED_TIME)?;
    let restored = world.state();
    for id in backup
        .vms
        .all()
        .keys()
        .filter(|id| present.vms.contains_key(id))
    {
        ensure!(restored.vms.contains_key(id), "a restore has deleted {id}");
    }

    world.oracle.note_restored(&restored);
    restore(world, &present)?;
    let index = world.latest.index;
    while world.latest.index == index {
        world.step(time::NEVER)?;
    }
    world.is_restoring = false;
    world.oracle.observe(&world.state(), &world.hosts);
    world.wait_for_health()?;
    world.wait_for_rest()?;

    let place = |vm: &Arc<Vm>| (vm.node, vm.boot, vm.counts_as_running());
    for (id, vm) in &present.vms {
        let returned = world.state().vms.get(id).map(place);
        ensure!(
            returned == Some(place(vm)),
            "{id} was {:?}, and is {returned:?} after a restore",
            place(vm)
        );
    }
    Ok(())
}

/// Does what `fpagent restore` does on one host, and lets all others follow.
fn restore(world: &mut World, backup: &State) -> anyhow::Result<()> {
    Mark::Restore.count();
    let newest = world.state();
    let permanent = newest
        .nodes
        .values()
        .filter(|node| node.can_vote() && !world.hosts[&node.id].is_gone);
    let first = chance::pick(permanent).context("no permanent node")?.id;
    event!("node{first} restores a backup");

    let mut state = backup.clone();
    state.restore_backup(time::wall_clock().as_millis() as u64, Users::Revoke);
    state.inherit_bucket(Ulid::generate().random());
    state.compare_with_log(&newest);

    let incarnation = Ulid::generate();
    for host in world.hosts.values_mut().filter(|host| !host.is_gone) {
        host.kill_agent();
        host.follow(incarnation)?;
    }
    world.hosts[&first].lead_with(&state, world.latest.index)?;
    world
        .hosts
        .values_mut()
        .try_for_each(|host| host.start_agent())
}
