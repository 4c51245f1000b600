//! A large cluster without faults, whose sandboxes are paused and resumed. Prints what that costs.
//!
//! A fifth of the sandboxes run, as forks of one template. The others are paused and only in the store. These are
//! copies of the records of one paused sandbox, and have no files. All nodes share them in memory: a hundred states of
//! their own would not fit.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use domain::{
    BucketFile, NodeId, OperationId, Power, Snapshot, State, UploadId, Uploaded, Vm, VmId, VmSource,
};
use futures::FutureExt as _;
use proto::v1::{
    PowerAction, {self},
};
use tokio::time::sleep;
use ulid::Ulid;

use crate::{
    host::Host,
    model::network::CLIENTS,
    runtime::{
        chance,
        meters::{
            HostMeter, {self},
        },
    },
    sender::Sender,
    workload,
    world::{IMAGE, Size, World},
};

const TEMPLATE: &str = "template";
/// One of this many sandboxes runs.
const RUNNING_SHARE: u32 = 5;
/// How long a sandbox runs before it is paused.
const RUN_TIME: Duration = Duration::from_secs(600);
/// How long it then stays paused. Its upload is complete by then.
const PAUSE_TIME: Duration = Duration::from_secs(3);
/// Creations in each second of a burst: the most that the largest users have published for one cluster.
const BURST_RATE: u32 = 500;
const DAY_MS: u64 = 86_400_000;

/// Measures for `span` at rest, and for `span` under load.
pub fn run(nodes: u64, sandboxes: u32, span: Duration) -> anyhow::Result<World> {
    let options = vec!["--ready-forks=0".to_owned()];
    let mut world = World::found(nodes, Size::Large, options)?;
    let sender = world.sender();
    world.run_client(sender.demand(workload::set_store()))?;

    let running = (sandboxes / RUNNING_SHARE).max(2);
    fork_sandboxes(&mut world, &sender, running)?;
    add_paused(&mut world, &sender, sandboxes.saturating_sub(running))?;
    println!("{nodes} nodes, {sandboxes} sandboxes, of which {running} run");

    measure(&mut world, "at rest", span)?;
    let interval = RUN_TIME / running;
    let load = pause_and_resume(sender, &world.state(), interval, PAUSE_TIME + span);
    world.clients.spawn(load);
    world.run_for(PAUSE_TIME)?;
    let rate = 1.0 / interval.as_secs_f64();
    measure(&mut world, &format!("{rate:.1} pauses a second"), span)?;

    world.run_for(2 * PAUSE_TIME)?;
    world.wait_for_rest()?;
    world.check_invariants()?;
    Ok(world)
}

/// Creates `count` sandboxes with one request each, through all nodes, and prints what that costs.
pub fn burst(nodes: u64, count: u32) -> anyhow::Result<World> {
    let mut world = World::found(nodes, Size::Large, vec!["--ready-forks=0".to_owned()])?;
    let sender = world.patient_sender();
    // Each node learns with its next heartbeat that the last one is online.
    world.run_for(Duration::from_secs(2))?;
    create_template(&mut world, &sender, nodes as u32)?;
    world.wait_for_rest()?;

    let pause = Duration::from_secs(1) / BURST_RATE;
    world.clients.spawn(async move {
        for number in 0..count {
            let fork = v1::ForkRequest {
                spread: true,
                queue_ms: 45_000,
                ..sandboxes(format!("sandbox{number}"), 1)
            };
            tokio::spawn(sender.demand(fork));
            sleep(pause).await;
        }
    });
    let title = format!("{nodes} nodes, {count} creations");
    let leader_time = measure(&mut world, &title, pause * count + Duration::from_secs(1))?;
    let rate = f64::from(count) / leader_time.as_secs_f64();
    println!("{rate:10.0} creations for each second of the leader's processor time");

    world.run_until("the sandboxes", Duration::from_secs(60), |world| {
        Ok(running_sandboxes(&world.state()).count() == count as usize)
    })?;
    Ok(world)
}

fn create_template(world: &mut World, sender: &Sender, replicas: u32) -> anyhow::Result<()> {
    let parent = v1::CreateVmRequest {
        name: "parent".to_owned(),
        image: IMAGE.to_owned(),
        network: Some(v1::Network {
            kind: v1::NetworkKind::None.into(),
            ..Default::default()
        }),
        wait: true,
        ..Default::default()
    };
    let template = v1::CreateSnapshotRequest {
        vm: parent.name.clone(),
        name: TEMPLATE.to_owned(),
        replicas,
        wait: true,
        ..Default::default()
    };
    world.run_client(sender.demand(parent))?;
    world.run_client(sender.demand(template)).map(drop)
}

fn sandboxes(name: String, count: u32) -> v1::ForkRequest {
    v1::ForkRequest {
        source: format!("@{TEMPLATE}"),
        count,
        name,
        sandbox: Some(v1::Sandbox {
            template: TEMPLATE.to_owned(),
            timeout_ms: DAY_MS,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Creates the template, and forks it `count` times, evenly over the nodes.
fn fork_sandboxes(world: &mut World, sender: &Sender, count: u32) -> anyhow::Result<()> {
    create_template(world, sender, 0)?;

    let nodes = world.hosts.len() as u32;
    for node in 0..nodes.min(count) {
        let fork = v1::ForkRequest {
            node: format!("node{}", node + 1),
            ..sandboxes(format!("sandbox{node}"), (count - node).div_ceil(nodes))
        };
        world.clients.spawn(sender.demand(fork).map(drop));
    }

    world.run_until("the forks", Duration::from_secs(120), |world| {
        Ok(running_sandboxes(&world.state()).count() == count as usize)
    })?;
    world.wait_for_rest()
}

fn running_sandboxes(state: &State) -> impl Iterator<Item = VmId> {
    let sandboxes = state.vms.values().filter(|vm| vm.serving.sandbox.is_some());
    let running = sandboxes.filter(|vm| vm.power == Power::Running);
    running.map(|vm| vm.id)
}

/// Pauses one sandbox, and gives all nodes a state with `count` more like it.
fn add_paused(world: &mut World, sender: &Sender, count: u32) -> anyhow::Result<()> {
    let id = running_sandboxes(&world.state()).next();
    let id = id.context("no sandbox runs")?;
    world.run_client(sender.demand(workload::suspension(id.to_string())))?;
    world.run_until("the upload", Duration::from_secs(60), |world| {
        let state = world.state();
        let vm = state.vms.get(&id).context("the sandbox is gone")?;
        Ok(state.rests_in_bucket(vm))
    })?;
    world.run_until("equal states", Duration::from_secs(60), |world| {
        let newest = world.latest.index;
        let mut nodes = world.hosts.values().filter_map(Host::node);
        Ok(nodes.all(|node| node.cluster.raft.published().borrow().index == newest))
    })?;

    let mut state = State::clone(&world.state());
    let vm = Arc::clone(state.vms.get(&id).context("the sandbox is gone")?);
    let snapshot = Arc::clone(state.suspension_of(&vm).context("it has no snapshot")?);
    for number in 0..u64::from(count) {
        add_copy(
            &mut state,
            &vm,
            &snapshot,
            1 + number % world.hosts.len() as u64,
        )?;
    }
    domain::check(&state)?;

    let state = Arc::new(state);
    for node in world.hosts.values().filter_map(Host::node) {
        node.cluster.raft.substitute(Arc::clone(&state));
    }
    // The next entry publishes the state.
    let resume = workload::power(id.to_string(), PowerAction::Resume);
    world.run_client(sender.demand(resume))?;
    world.wait_for_rest()?;
    world.run_for(Duration::from_secs(2))
}

/// Adds a paused sandbox of `node` that differs from `vm` in its names and its stream.
fn add_copy(state: &mut State, vm: &Vm, snapshot: &Snapshot, node: NodeId) -> anyhow::Result<()> {
    let operation = OperationId::from_ulid(Ulid::generate().0);
    let mut vm = vm.clone();
    vm.id = operation.child(0);
    vm.name = format!("paused-{}", vm.id.to_string().to_lowercase());
    vm.node = node;
    vm.source = VmSource::Snapshot(operation.snapshot());
    vm.last_capture = None;

    let mut snapshot = snapshot.clone();
    snapshot.id = operation.snapshot();
    snapshot.operation = operation;
    snapshot.vm.vm = vm.id;
    snapshot.vm.name.clone_from(&vm.name);
    snapshot.nodes.clear();
    let content = snapshot.content.as_mut().context("no content")?;
    content.stream = snapshot.id.0;

    let upload = Uploaded {
        id: UploadId(operation.0),
        stored_bytes: content.stream_bytes,
    };
    let bucket = state.bucket.as_mut().context("no store")?;
    bucket
        .files
        .insert(BucketFile::Stream(content.stream), upload);
    state.snapshots.insert(snapshot.id, Arc::new(snapshot));
    state.vms.insert(vm.id, Arc::new(vm));
    Ok(())
}

/// For `span`, pauses another sandbox after each `interval`, and resumes it after [`PAUSE_TIME`].
fn pause_and_resume(
    sender: Sender,
    state: &State,
    interval: Duration,
    span: Duration,
) -> impl Future<Output = ()> + use<> {
    let mut sandboxes = Vec::from_iter(running_sandboxes(state));
    sandboxes.sort_by_cached_key(|_| chance::number(0..=u64::MAX));
    sandboxes.truncate(span.div_duration_f64(interval).ceil() as usize);

    async move {
        for id in sandboxes {
            let sender = sender.clone();
            tokio::spawn(async move {
                sender.demand(workload::suspension(id.to_string())).await;
                sleep(PAUSE_TIME).await;
                let resume = workload::power(id.to_string(), PowerAction::Resume);
                sender.demand(resume).await;
            });
            sleep(interval).await;
        }
    }
}

/// Runs for `span`, and prints the work of each second. Returns the leader's processor time.
fn measure(world: &mut World, title: &str, span: Duration) -> anyhow::Result<Duration> {
    let leader = world.leader().context("the cluster has no leader")?;
    let first_entry = world.latest.index;
    meters::take();

    world.run_for(span)?;
    let mut meters = meters::take();
    ensure!(world.leader() == Some(leader), "the leader has changed");

    let seconds = span.as_secs_f64();
    let entries = world.latest.index - first_entry;
    println!("{title}; in each second:");
    println!("{:10.1} log entries", entries as f64 / seconds);
    for (method, calls) in &meters.calls {
        println!("{:10.1} calls of {method}", *calls as f64 / seconds);
    }

    meters.hosts.remove(&CLIENTS);
    let of_leader = meters.hosts.remove(&leader).unwrap_or_default();
    let leader_time = of_leader.processor_time;
    print_work("the leader", [of_leader], seconds);
    let others = meters.hosts.len() as f64;
    print_work(
        "each other node",
        meters.hosts.into_values(),
        seconds * others,
    );
    Ok(leader_time)
}

/// Prints the sum of `meters`, divided by `seconds`.
fn print_work(who: &str, meters: impl IntoIterator<Item = HostMeter>, seconds: f64) {
    let mut sum = HostMeter::default();
    for meter in meters {
        sum.sent_segments += meter.sent_segments;
        sum.sent_bytes += meter.sent_bytes;
        sum.processor_time += meter.processor_time;
    }

    println!(
        "{:10.1} ms of processor time, {:.0} messages and {:.1} KiB sent by {who}",
        sum.processor_time.as_secs_f64() * 1000.0 / seconds,
        sum.sent_segments as f64 / seconds,
        sum.sent_bytes as f64 / 1024.0 / seconds,
    );
}
