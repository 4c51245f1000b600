//! While a majority is healthy, requests succeed within a bound. Random faults may leave no majority, so this has a phase of its
//! own: a minority falls silent, and clients send their requests before the cluster has noticed.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, ensure};
use client::failure::reason_of;
use common::cluster::heartbeats::{HEARTBEAT_INTERVAL, OFFLINE_AFTER};
use domain::{NodeId, VmId};
use futures::{FutureExt as _, future::join_all};
use proto::v1::{self, PowerAction, Reason};
use tonic::Code;

use crate::{
    faults,
    runtime::{chance, trace::event},
    sender::Sender,
    workload,
    world::{REST_TIMEOUT, World},
};

/// Covers an election, and the time until the new leader knows which nodes are offline.
const BOUND: Duration = Duration::from_secs(15);
/// The first image may have been lost with a host.
const IMAGE: &str = "second";

/// What the requests are about. All nodes have its files.
struct Subjects {
    snapshot: String,
    suspended: String,
    running: VmId,
}

pub fn check(world: &mut World, lost_after: Duration) -> anyhow::Result<()> {
    world.wait_for_health()?;

    let mut sender = world.sender();
    sender.timeout = BOUND;
    sender.attempts = u32::MAX;
    let subjects = prepare(world, &sender)?;

    let members = BTreeSet::from_iter(world.state().nodes.keys().copied());
    let minority = choose_minority(&members, &world.voters());
    event!("the minority {minority:?} falls silent");
    let mut repairs = Vec::new();
    for node in &minority {
        repairs.extend(faults::silence(*node, world)?);
    }

    sender.through = Some(&members - &minority);
    let spread = v1::ForkRequest {
        spread: true,
        ..workload::forks(subjects.snapshot, members.len() as u32)
    };
    let requests = [
        workload::power(subjects.suspended, PowerAction::Resume),
        workload::creation(IMAGE).into(),
        spread.into(),
        v1::ListVmsRequest::default().into(),
    ];
    world.run_client(join_all(requests.map(|request| sender.demand(request))))?;

    if world
        .state()
        .vms
        .get(&subjects.running)
        .is_some_and(|vm| minority.contains(&vm.node))
    {
        sender.timeout = lost_after + BOUND;
        check_failure(world, sender, subjects.running)?;
    }

    let healthy_voters = &world.voters() - &minority;
    let followers = healthy_voters
        .into_iter()
        .filter(|node| Some(*node) != world.leader());
    if let Some(follower) = chance::pick(followers) {
        check_flapping(world, follower)?;
    }

    repairs
        .into_iter()
        .try_for_each(|repair| repair.carry_out(world))?;
    world.wait_for_rest()
}

fn prepare(world: &mut World, sender: &Sender) -> anyhow::Result<Subjects> {
    let replicas = world.state().nodes.len() as u32;
    world.import_image(IMAGE)?;
    let running = world.run_client(sender.demand(workload::creation(IMAGE)))?;

    let capture = v1::CreateSnapshotRequest {
        replicas,
        ..workload::capture(running.clone())
    };
    let snapshot = format!("@{}", world.run_client(sender.demand(capture))?);

    let suspended = world.run_client(sender.demand(workload::forks(snapshot.clone(), 1)))?;
    world.run_client(sender.demand(workload::suspension(suspended.clone())))?;
    let saved = world
        .state()
        .vms
        .get(&suspended.parse()?)
        .and_then(|vm| vm.source.snapshot());
    let copies = v1::ReplicateSnapshotRequest {
        snapshot: format!("@{}", saved.context("a suspended VM has no snapshot")?),
        replicas,
        wait: true,
        ..Default::default()
    };
    world.run_client(sender.demand(copies))?;

    Ok(Subjects {
        snapshot,
        suspended,
        running: running.parse()?,
    })
}

fn choose_minority(members: &BTreeSet<NodeId>, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut minority = members - voters;
    minority.retain(|_| chance::one_in(2));
    for _ in 0..voters.len().saturating_sub(1) / 2 {
        minority.extend(chance::pick(voters));
    }
    minority
}

/// A request that only a silent node can carry out fails before the client gives up.
fn check_failure(world: &mut World, mut sender: Sender, vm: VmId) -> anyhow::Result<()> {
    let requests = [
        workload::suspension(vm.to_string()),
        workload::power(vm.to_string(), PowerAction::Stop),
        workload::forks(vm.to_string(), 1).into(),
        workload::capture(vm.to_string()).into(),
    ];
    let request = chance::pick(requests).context("no request")?;

    sender.attempts = 1;
    let result = world.run_client(sender.send(request))?;
    ensure!(
        result
            .as_ref()
            .is_err_and(|status| status.code() != Code::Cancelled),
        "a request for a lost node ends with {result:?}"
    );
    Ok(())
}

/// A node returns from a partition, takes a request, and is cut off again. It must not blame another node, because clients
/// do not retry after `NODE_OFFLINE`.
fn check_flapping(world: &mut World, node: NodeId) -> anyhow::Result<()> {
    let hears_leader = |world: &World| {
        world.hosts[&node].node().is_some_and(|agent| {
            agent.cluster.raft.published().borrow().index == world.latest.index
                && agent.cluster.heartbeats.online().is_some()
        })
    };

    let partition = faults::isolate(node, world);
    world.run_for(OFFLINE_AFTER + HEARTBEAT_INTERVAL)?;
    partition.carry_out(world)?;
    world.run_until("the leader", REST_TIMEOUT, |world| Ok(hears_leader(world)))?;
    world.run_for(HEARTBEAT_INTERVAL)?;

    let mut sender = world.sender();
    sender.through = Some([node].into());
    sender.attempts = 1;
    let creation = v1::CreateVmRequest {
        wait: false,
        ..workload::creation(IMAGE)
    };
    let (call, answer) = sender.send(creation.into()).remote_handle();
    world.clients.spawn(call);

    // Long enough for the request's read barrier, and usually too short for another heartbeat.
    world.run_for(HEARTBEAT_INTERVAL / 5)?;
    let partition = faults::isolate(node, world);
    if let Err(status) = world.run_client(answer)? {
        ensure!(
            reason_of(&status) != Reason::NodeOffline,
            "a node that is cut off blames another: {}",
            status.message()
        );
    }
    partition.carry_out(world)
}
