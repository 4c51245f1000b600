//! A cluster of three voters grows by ephemeral nodes, and shrinks back, while clients use it. No request may fail, and each new
//! node gets a VM that must still run in the end.

use std::time::Duration;

use anyhow::ensure;
use common::cluster::heartbeats::OFFLINE_AFTER;
use domain::{NodeId, Phase};
use futures::future::join_all;
use proto::v1::{self, PowerAction};
use tokio::time::sleep;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    runtime::{chance, time},
    scenario,
    sender::Sender,
    workload,
    world::{IMAGE, Membership, REST_TIMEOUT, Size, World},
};

const VOTERS: u64 = 3;
const CLIENTS: usize = 8;
/// How many nodes join or leave at the same time.
const BATCH: usize = 10;
const NOTICE: Duration = Duration::from_secs(120);

pub fn run(nodes: u64) -> anyhow::Result<World> {
    let mut world = World::found(VOTERS, Size::Growing, vec!["--ready-forks=0".to_owned()])?;
    let voters = world.voters();
    let mut sender = world.sender();
    sender.through = Some(voters.clone());
    sender.attempts = 1;

    let parent = world.run_client(sender.demand(workload::creation(IMAGE)))?;
    let template = format!(
        "@{}",
        world.run_client(sender.demand(workload::capture(parent)))?
    );
    let stop = CancellationToken::new();
    let clients = TaskTracker::new();
    for _ in 0..CLIENTS {
        world.clients.spawn(clients.track_future(run_episodes(
            sender.clone(),
            template.clone(),
            stop.clone(),
        )));
    }

    let mut added = Vec::new();
    for batch in Vec::from_iter(VOTERS..nodes).chunks(BATCH) {
        added.extend(grow(&mut world, &sender, &template, batch.len())?);
    }
    ensure!(world.voters() == voters, "an ephemeral node votes");
    print_size(&world);

    sender.timeout = NOTICE;
    for batch in added.chunks(BATCH) {
        let state = world.state();
        let leaves = batch
            .iter()
            .map(|id| sender.demand(workload::leave(state.node_name(*id), NOTICE)));
        world.run_client(join_all(leaves))?;
    }
    print_size(&world);

    stop.cancel();
    world.run_until("the clients", REST_TIMEOUT, |_| Ok(clients.is_empty()))?;
    world.wait_for_rest()?;
    let running = world
        .state()
        .vms
        .values()
        .filter(|vm| vm.phase == Phase::Running)
        .count();
    ensure!(running == added.len() + 1, "only {running} VMs still run");

    scenario::delete_everything(&mut world)?;
    Ok(world)
}

/// Adds `count` nodes, with a VM on each.
fn grow(
    world: &mut World,
    sender: &Sender,
    template: &str,
    count: usize,
) -> anyhow::Result<Vec<NodeId>> {
    let added = (0..count).map(|_| world.add_host(Membership::Ephemeral));
    let added = added.collect::<anyhow::Result<Vec<_>>>()?;
    // Heartbeats spread that they are online.
    world.run_for(OFFLINE_AFTER)?;

    let state = world.state();
    let forks = added.iter().map(|id| v1::ForkRequest {
        node: state.node_name(*id),
        ..workload::forks(template.to_owned(), 1)
    });
    world.run_client(join_all(forks.map(|fork| sender.demand(fork))))?;
    Ok(added)
}

async fn run_episodes(sender: Sender, template: String, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let fork = v1::ForkRequest {
            spread: true,
            ..workload::forks(template.clone(), 1)
        };
        let vm = sender.demand(fork).await;

        for request in [
            workload::suspension(vm.clone()),
            workload::power(vm.clone(), PowerAction::Resume),
            v1::ListVmsRequest::default().into(),
            workload::deletion(vm),
        ] {
            sleep(chance::millis(0..=1_000)).await;
            sender.demand(request).await;
        }
    }
}

fn print_size(world: &World) {
    let state = world.state();
    println!(
        "after {} s: {} nodes, {} VMs",
        time::now().as_secs(),
        state.nodes.len(),
        state.vms.len()
    );
}
