//! Measures what a step costs: in a lone VM, and among many VMs that have all their checkpoints.
//!
//! The other VMs have the same owner, who has a quota for snapshot space. They are only records, without files or processes,
//! so they belong to a host that is switched off.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use domain::{
    CheckpointLimits, FileUse, NodeId, OperationId, Quota, Snapshot, State, Trail, Vm, VmId,
};
use proto::v1;
use ulid::Ulid;

use crate::{
    host::Host,
    runtime::{meters, time},
    sender::Sender,
    workload,
    world::{IMAGE, Size, World},
};

const NODES: u64 = 4;
const CHECKPOINTS: u32 = CheckpointLimits::STANDARD.count;
const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// The number of layers, of memory and of disk, that each checkpoint of the other VMs has.
const LAYERS: usize = 4;

/// Measures for `span` at rest and for `span` with steps, first alone and then among `vms` VMs.
pub fn run(vms: u32, span: Duration) -> anyhow::Result<World> {
    let mut world = World::found(NODES, Size::Large, vec!["--ready-forks=0".to_owned()])?;
    let voters = world.voters();
    let absent = world.hosts.keys().find(|id| !voters.contains(id));
    let absent = *absent.context("all nodes vote")?;
    world.host_mut(absent)?.switch_off();
    world.run_for(Duration::from_secs(60))?;

    let lone = create_vm(&mut world)?;
    let mut state = State::clone(&world.state());
    let sample = Arc::clone(&state.vms[&lone]);
    let checkpoint = state.snapshots.captured_from(lone).next();
    let checkpoint = Arc::clone(checkpoint.context("the VM has no checkpoint")?);
    limit_space(&mut state, &sample);
    substitute(&mut world, state, lone)?;
    let alone = measure(&mut world, "a lone VM", lone, span)?;
    world.run_client(sender(&world).demand(workload::deletion(lone.to_string())))?;

    // The model never merges layers, so only a new VM does the same work again.
    let crowded = create_vm(&mut world)?;
    let mut state = State::clone(&world.state());
    for _ in 1..vms {
        add_copy(&mut state, &sample, &checkpoint, absent)?;
    }
    substitute(&mut world, state, crowded)?;
    let among = measure(&mut world, &format!("one of {vms} VMs"), crowded, span)?;

    println!("ratio: {:.2}", among / alone);
    Ok(world)
}

/// A client that avoids the host that is switched off.
fn sender(world: &World) -> Sender {
    let mut sender = world.patient_sender();
    sender.through = Some(world.voters());
    sender
}

/// Creates a VM on the first node, and lets it take steps until it has all its checkpoints.
fn create_vm(world: &mut World) -> anyhow::Result<VmId> {
    let creation = v1::CreateVmRequest {
        name: format!("vm{}", world.latest.index),
        image: IMAGE.to_owned(),
        node: "node1".to_owned(),
        network: Some(v1::Network {
            kind: v1::NetworkKind::None.into(),
            ..Default::default()
        }),
        checkpoints: Some(v1::CheckpointPolicy {
            enabled: true,
            ..Default::default()
        }),
        wait: true,
        ..Default::default()
    };
    let id = world.run_client(sender(world).demand(creation))?.parse()?;

    for _ in 0..CHECKPOINTS {
        take_step(world, id)?;
    }
    world.run_for(Duration::from_secs(2))?;
    Ok(id)
}

fn take_step(world: &mut World, vm: VmId) -> anyhow::Result<()> {
    let newest = |state: &State| state.vms[&vm].trail.as_ref()?.previous;
    let before = newest(&world.state());
    world.end_step(&world.state().vms[&vm]);
    world.run_for(STEP_INTERVAL)?;

    world.run_until("a checkpoint", Duration::from_secs(10), |world| {
        let state = world.state();
        Ok(newest(&state) != before && !state.has_operation(vm))
    })
}

/// Gives the VM's owner a quota that is never reached.
fn limit_space(state: &mut State, vm: &Vm) {
    let quota = Quota {
        snapshot_bytes: Some(u64::MAX),
        ..Quota::default()
    };
    state.quotas.insert(vm.ownership.owner.clone(), quota);
}

/// Gives all nodes this state. A step of `vm` publishes it.
fn substitute(world: &mut World, state: State, vm: VmId) -> anyhow::Result<()> {
    domain::check(&state)?;
    let state = Arc::new(state);
    for node in world.hosts.values().filter_map(Host::node) {
        node.cluster.raft.substitute(Arc::clone(&state));
    }
    take_step(world, vm)?;
    world.run_for(Duration::from_secs(2))
}

/// Adds a VM like `vm` to `node`, with checkpoints like `sample`. Each checkpoint adds a layer of memory and one of disk.
fn add_copy(state: &mut State, vm: &Vm, sample: &Snapshot, node: NodeId) -> anyhow::Result<()> {
    let mut vm = vm.clone();
    vm.id = OperationId::from_ulid(Ulid::generate().0).child(0);
    vm.name = format!("other-{}", vm.id.to_string().to_lowercase());
    vm.node = node;
    vm.last_capture = None;
    vm.trail = None;

    let mut layers = Vec::new();
    for _ in 0..CHECKPOINTS {
        let mut snapshot = sample.clone();
        snapshot.operation = OperationId::from_ulid(Ulid::generate().0);
        snapshot.id = snapshot.operation.snapshot();
        snapshot.vm.vm = vm.id;
        snapshot.vm.name.clone_from(&vm.name);
        snapshot.nodes = BTreeSet::from([node]);
        snapshot.trail = vm.trail.replace(Trail::to(Some(snapshot.id)).into());

        let file = snapshot.id.0;
        layers.insert(0, FileUse { file, bytes: 4096 });
        layers.truncate(LAYERS);
        let content = snapshot.content.as_mut().context("no content")?;
        content.stream = file;
        content.layers = layers.iter().map(|layer| layer.file).collect();
        content.files.disk.clone_from(&layers);
        content.files.memory = layers.iter().rev().copied().collect();
        state.snapshots.insert(snapshot.id, Arc::new(snapshot));
    }
    state.vms.insert(vm.id, Arc::new(vm));
    Ok(())
}

/// Prints and returns the milliseconds of processor time that a step adds on all nodes together.
fn measure(world: &mut World, title: &str, vm: VmId, span: Duration) -> anyhow::Result<f64> {
    let leader = world.leader();
    meters::take();
    world.run_for(span)?;
    let at_rest = take_processor_ms() / span.as_secs_f64();

    let begun = time::now();
    let first_entry = world.latest.index;
    let steps = span.div_duration_f64(STEP_INTERVAL).ceil();
    for _ in 0..steps as u64 {
        take_step(world, vm)?;
    }
    let seconds = (time::now() - begun).as_secs_f64();
    let cost = (take_processor_ms() - at_rest * seconds) / steps;
    ensure!(world.leader() == leader, "the leader has changed");

    println!(
        "{title}, {} snapshots: {cost:.2} ms of processor time for each of {steps} steps ({} log entries), \
         beyond {at_rest:.1} ms a second at rest",
        world.state().snapshots.len(),
        world.latest.index - first_entry,
    );
    Ok(cost)
}

fn take_processor_ms() -> f64 {
    let hosts = meters::take().hosts.into_values();
    let total: Duration = hosts.map(|host| host.processor_time).sum();
    total.as_secs_f64() * 1000.0
}
