//! One run: a new cluster, a time of clients and faults, and the checks of how it comes to rest.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use domain::State;
use tokio_util::sync::CancellationToken;

use crate::{
    faults::Faults,
    invariants,
    model::network::CLIENTS,
    requests::{Request, Sender},
    runtime::{chance, time, trace::event},
    workload::{self, Workload},
    world::{Size, World},
};

/// How long the cluster may take to come to rest. The longest regular wait is a minute, for the next search for files.
const REST_TIMEOUT: Duration = Duration::from_secs(300);

/// The seed chooses all else: the number of nodes, their options, the clients' requests and the faults.
pub fn run(span: Duration) -> anyhow::Result<World> {
    let mut world = World::found(chance::number(3..=5), Size::Small, options())?;
    let sender = Sender {
        port: world.network.port(CLIENTS),
        nodes: world.hosts.len() as u64,
    };
    if chance::one_in(2) {
        send(&mut world, &sender, workload::set_store())?.context("cannot set the store")?;
    }
    if chance::one_in(2) {
        send(&mut world, &sender, workload::copy_everything())?.context("cannot ask for copies")?;
    }

    stress(&mut world, &sender, span)?;

    event!("the faults have ended");
    send_all(&mut world, &sender, workload::uncordon)?;
    wait_for_rest(&mut world)?;

    event!("deleting everything");
    send_all(&mut world, &sender, workload::clean_up)?;
    wait_for_rest(&mut world)?;
    wait_until_none(&mut world, |world| {
        invariants::leftover(&world.hosts, &world.processes)
    })?;
    Ok(world)
}

fn options() -> Vec<String> {
    vec![
        format!("--ready-forks={}", chance::number(0..=2)),
        format!("--lost-after={}s", chance::number(5..=20)),
        // Without a reserve, writes meet the end of a full disk.
        "--reserve-disk=0".to_owned(),
        "--evict-after=1s".to_owned(),
    ]
}

/// Runs clients and faults for `span`.
fn stress(world: &mut World, sender: &Sender, span: Duration) -> anyhow::Result<()> {
    let workload = Workload::new();
    let stop = CancellationToken::new();
    for _ in 0..chance::number(2..=6) {
        let latest = Arc::clone(&world.latest);
        let client = workload
            .clone()
            .run_client(sender.clone(), latest, stop.clone());
        world.clients.spawn(client);
    }

    let mut faults = Faults::new();
    let end = time::now() + span;
    while time::now() < end {
        faults.step(world)?;
        world.step()?;
    }

    stop.cancel();
    faults.repair_all(world)
}

/// Runs until a request is answered.
pub fn send(
    world: &mut World,
    sender: &Sender,
    request: Request,
) -> anyhow::Result<Result<(), tonic::Status>> {
    let sender = sender.clone();
    let (done, mut answer) = tokio::sync::oneshot::channel();
    world
        .clients
        .spawn(async move { drop(done.send(sender.send(request).await)) });

    loop {
        world.step()?;
        if let Ok(answer) = answer.try_recv() {
            return Ok(answer);
        }
    }
}

/// Sends requests until `next` has no further one.
fn send_all(
    world: &mut World,
    sender: &Sender,
    next: fn(&State) -> Option<Request>,
) -> anyhow::Result<()> {
    let deadline = time::now() + REST_TIMEOUT;
    while let Some(request) = next(&world.state()) {
        if let Err(status) = send(world, sender, request)? {
            if time::now() > deadline {
                bail!("a request still fails without faults: {}", status.message());
            }
            world.run_for(Duration::from_millis(200))?;
        }
    }
    Ok(())
}

pub fn wait_for_rest(world: &mut World) -> anyhow::Result<()> {
    wait_until_none(world, |world| {
        Ok(invariants::unfinished_work(
            &world.state(),
            &world.processes,
        ))
    })
}

/// Runs until `problem` finds none.
fn wait_until_none(
    world: &mut World,
    problem: impl Fn(&World) -> anyhow::Result<Option<String>>,
) -> anyhow::Result<()> {
    let deadline = time::now() + REST_TIMEOUT;
    while let Some(problem) = problem(world)? {
        if time::now() > deadline {
            bail!("after {REST_TIMEOUT:?} without faults, {problem}");
        }
        world.run_for(Duration::from_millis(200))?;
    }
    Ok(())
}
