//! One run: a new cluster, a time of clients and faults, and the checks of how it comes to rest.

use std::{sync::Arc, time::Duration};

use domain::State;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    faults::Faults,
    invariants, liveness,
    operator::{self, send_all},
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

    let backup = stress(&mut world, span)?;

    event!("the faults have ended");
    operator::tidy_up(&mut world)?;
    liveness::check(&mut world, lost_after)?;

    world.wait_for_health()?;
    world.oracle.note_rest();
    operator::delete_ruins(&mut world)?;
    let restores = chance::one_in(3);
    if restores {
        operator::restore_and_return(&mut world, &backup)?;
    }
    shrink(&mut world)?;
    operator::revive(&mut world)?;

    // After a restore, nodes keep the files that the backup may not know.
    if !restores {
        delete_everything(&mut world)?;
    }
    Ok(world)
}

/// Lets the node with the most VMs leave.
fn shrink(world: &mut World) -> anyhow::Result<()> {
    if chance::one_in(2) {
        operator::restrict(world)?;
    }

    let state = world.state();
    let fullest = state
        .nodes
        .keys()
        .max_by_key(|node| state.vms.count_of(**node));
    fullest.map_or(Ok(()), |node| operator::depart(world, *node))
}

pub fn options(lost_after: Duration) -> Vec<String> {
    vec![
        format!("--ready-forks={}", chance::number(0..=2)),
        format!("--lost-after={}s", lost_after.as_secs()),
        format!("--remove-dead-after={}s", chance::number(5..=30)),
        // Without a reserve, writes meet the end of a full disk.
        "--reserve-disk=0".to_owned(),
        "--evict-after=1s".to_owned(),
    ]
}

/// Runs clients and faults for `span`. Returns a backup from some moment in that time.
fn stress(world: &mut World, span: Duration) -> anyhow::Result<Arc<State>> {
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
    let backup_time = time::now() + chance::millis(0..=units::millis(span));
    let mut backup = world.state();
    let mut next_step = time::now();
    while time::now() < end {
        let state = world.state();
        if next_step <= time::now() {
            next_step += chance::millis(100..=1_500);
            if let Some(vm) =
                chance::pick(state.vms.values().filter(|vm| vm.spec.checkpoints.is_on()))
            {
                world.end_step(vm);
            }
            if chance::one_in(4) {
                world.collect_garbage();
            }
        }
        if time::now() < backup_time {
            backup = state;
        }

        faults.step(world)?;
        world.step(end.min(faults.due()))?;
    }

    stop.cancel();
    faults.repair_all(world)?;
    world.run_until("the clients", REST_TIMEOUT, |_| Ok(clients.is_empty()))?;
    Ok(backup)
}

/// No process and no file may be left afterwards.
pub fn delete_everything(world: &mut World) -> anyhow::Result<()> {
    event!("deleting everything");
    send_all(world, |world| workload::clean_up(&world.state()))?;
    world.wait_for_rest()?;
    world.wait_until_none(|world| invariants::leftover(&world.hosts, &world.processes))
}
