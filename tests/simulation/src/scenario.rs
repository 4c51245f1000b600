//! One run: a new cluster, a time of clients and faults, and the checks of how it comes to rest.

use std::time::Duration;

use anyhow::bail;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    faults::Faults,
    invariants, liveness,
    requests::Request,
    runtime::{chance, time, trace::event},
    workload::{self, Workload},
    world::{Membership, REST_TIMEOUT, Size, World},
};

/// The seed chooses all else: the number of nodes, their options, the clients' requests and the faults.
pub fn run(span: Duration) -> anyhow::Result<World> {
    let lost_after = Duration::from_secs(chance::number(5..=20));
    let mut world = World::found(3, Size::Small, options(lost_after))?;
    let membership = if chance::one_in(2) {
        Membership::Permanent
    } else {
        Membership::Ephemeral
    };
    for _ in 0..chance::number(0..=2) {
        world.add_host(membership)?;
    }
    for setting in [workload::set_store(), workload::copy_everything()] {
        if chance::one_in(2) {
            world.run_client(world.sender().demand(setting))?;
        }
    }

    stress(&mut world, span)?;

    event!("the faults have ended");
    send_all(&mut world, next_repair)?;
    world.wait_for_rest()?;
    liveness::check(&mut world, lost_after)?;

    delete_everything(&mut world)?;
    Ok(world)
}

fn options(lost_after: Duration) -> Vec<String> {
    vec![
        format!("--ready-forks={}", chance::number(0..=2)),
        format!("--lost-after={}s", lost_after.as_secs()),
        format!("--remove-dead-after={}s", chance::number(5..=30)),
        // Without a reserve, writes meet the end of a full disk.
        "--reserve-disk=0".to_owned(),
        "--evict-after=1s".to_owned(),
    ]
}

/// Runs clients and faults for `span`.
fn stress(world: &mut World, span: Duration) -> anyhow::Result<()> {
    let mut sender = world.sender();
    sender.loses_answers = true;
    let workload = Workload::new();
    let stop = CancellationToken::new();
    let clients = TaskTracker::new();
    for _ in 0..chance::number(2..=6) {
        let client = workload.clone().run_client(sender.clone(), stop.clone());
        world.clients.spawn(clients.track_future(client));
    }

    let mut faults = Faults::new();
    let end = time::now() + span;
    while time::now() < end {
        faults.step(world)?;
        world.step(end.min(faults.due()))?;
    }

    stop.cancel();
    faults.repair_all(world)?;
    world.run_until("the clients", REST_TIMEOUT, |_| Ok(clients.is_empty()))
}

/// What an operator does after the faults.
fn next_repair(world: &World) -> Option<Request> {
    let state = world.state();
    match state
        .nodes
        .values()
        .find(|node| world.hosts[&node.id].is_gone)
    {
        Some(lost) => Some(workload::forced_removal(lost.name.clone())),
        None => workload::uncordon(&state),
    }
}

/// No process and no file may be left afterwards.
pub fn delete_everything(world: &mut World) -> anyhow::Result<()> {
    event!("deleting everything");
    send_all(world, |world| workload::clean_up(&world.state()))?;
    world.wait_for_rest()?;
    world.wait_until_none(|world| invariants::leftover(&world.hosts, &world.processes))
}

/// Sends requests until `next` has no further one.
fn send_all(world: &mut World, next: fn(&World) -> Option<Request>) -> anyhow::Result<()> {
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
