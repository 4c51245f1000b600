//! Short runs that steer towards what random faults rarely reach. They only set the scene: the oracle judges them like any
//! other run, and each must reach its [marks](Scenario::marks).

use std::time::Duration;

use anyhow::{Context as _, ensure};
use domain::{NodeId, Power};
use futures::FutureExt as _;
use proto::v1::{self, PowerAction, keep::HowLong, undo_request::Target};

use crate::{
    coverage::Mark,
    faults::{self, Kind, Repair},
    operator,
    runtime::{chance, time},
    scenario,
    stage::{
        SECOND, SPOT, TIMEOUT, begin, create, create_protected, during, find, name, populate,
        snapshot, wait_until_drained, wait_until_running_elsewhere,
    },
    sweeps, workload,
    world::{Membership, Size, World},
};

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum Scenario {
    Crashes,
    Deletions,
    Departure,
    EarlyCopy,
    EveryState,
    Failover,
    ForcedRemoval,
    HostShutdowns,
    Lifetimes,
    Maintenance,
    MissedDeadline,
    OneWayLinks,
    Reassignment,
    Restore,
    SecondCopies,
    Space,
}

impl Scenario {
    pub fn marks(self) -> &'static [Mark] {
        use Mark::*;
        match self {
            Self::Crashes => &[Crash, DiskBoot],
            Self::Deletions => &[DeletedInOperation],
            Self::Departure => &[Departure, Quota, QuotaRescue, RescueSuspension, SplitGroup],
            Self::EarlyCopy => &[UnsyncedHolder, Eviction],
            Self::EveryState => &[GuestEnd, DiskBoot],
            Self::HostShutdowns => &[HostShutdown],
            Self::Space => &[Eviction],
            Self::Failover => &[FailoverChoice],
            Self::ForcedRemoval => &[AbandonedVm, HaltedGuest, LostSnapshot, Rollback],
            Self::Lifetimes => &[Expiry, DeadNode],
            Self::Maintenance => &[Checkpoint, Reset],
            Self::MissedDeadline => &[MissedDeadline, Failover],
            Self::OneWayLinks => &[OneWayLink],
            Self::Reassignment => &[ReassignedChild, ReassignedResume],
            Self::Restore => &[Restore],
            Self::SecondCopies => &[EvictionOfPromise, ExpiryInUse, RemovalWithCopies],
        }
    }

    pub fn run(self) -> anyhow::Result<World> {
        let mut world = World::found(3, Size::Small, scenario::options(20 * SECOND))?;
        world.add_host(Membership::Ephemeral)?;
        world.wait_for_health()?;

        let steer = match self {
            Self::Crashes => crashes,
            Self::Deletions => deletions,
            Self::Departure => departure,
            Self::EarlyCopy => early_copy,
            Self::EveryState => sweeps::every_state,
            Self::Failover => failover,
            Self::ForcedRemoval => forced_removal,
            Self::HostShutdowns => sweeps::host_shutdowns,
            Self::Lifetimes => lifetimes,
            Self::Maintenance => maintenance,
            Self::MissedDeadline => missed_deadline,
            Self::OneWayLinks => one_way_links,
            Self::Reassignment => reassignment,
            Self::Restore => restore,
            Self::SecondCopies => second_copies,
            Self::Space => sweeps::space,
        };
        steer(&mut world)?;
        operator::revive(&mut world)?;

        for mark in self.marks() {
            ensure!(mark.is_reached(), "the run has had no {}", mark.name());
        }
        Ok(world)
    }
}

/// Interrupts suspensions, resumes and moves around their turning points, and cancels them while the agent is away.
fn crashes(world: &mut World) -> anyhow::Result<()> {
    let vm = create(world, SPOT)?;
    let suspend = || workload::suspension(vm.clone());
    let resume = || workload::power(vm.clone(), PowerAction::Resume);
    let move_to = |node| workload::moving(vm.clone(), name(node));

    for repair in [Repair::StartAgent, Repair::Reboot] {
        for (preparation, request, failpoint) in [
            (None, suspend(), "suspend.reported"),
            (None, suspend(), "suspend.killed"),
            (Some(suspend()), resume(), "reset.old-killed"),
            (Some(suspend()), resume(), "reset.resumed"),
            (None, move_to(1), "move.stopped"),
            (Some(move_to(1)), move_to(SPOT), "move.arrived"),
            (Some(move_to(1)), move_to(SPOT), "move.resumed"),
        ] {
            preparation
                .map(|request| world.demand(request))
                .transpose()?;
            world.host_mut(SPOT)?.has_had_fault = true;
            world.hosts[&SPOT].crash_at(failpoint);
            begin(world, request);
            world.run_until(failpoint, TIMEOUT, |world| {
                Ok(world.hosts[&SPOT].node().is_none())
            })?;

            if let Some(cancellation) = workload::cancel(&world.state()) {
                begin(world, cancellation);
                world.run_for(SECOND / 10)?;
            }
            repair(SPOT).carry_out(world)?;
            operator::revive(world)?;
            operator::send_all(world, |world| {
                (find(world, &vm).ok()?.node != SPOT).then(|| move_to(SPOT))
            })?;
        }
    }
    Ok(())
}

/// Deletes VMs at many moments of their forks, resumes and moves, while the source or the target is slow.
fn deletions(world: &mut World) -> anyhow::Result<()> {
    let parent = create(world, 2)?;
    let template = snapshot(world, &parent, 4)?;
    let fork_to = |node| v1::ForkRequest {
        node: name(node),
        ..workload::forks(template.clone(), 1)
    };

    let faults = [(Kind::Hang, 2), (Kind::StalledDisk, SPOT)]
        .into_iter()
        .cycle();
    for (step, (kind, node)) in (0..8).zip(faults) {
        let suspended = world.demand(fork_to(SPOT))?;
        world.demand(workload::suspension(suspended.clone()))?;
        let elsewhere = world.demand(fork_to(1))?;
        world.wait_for_rest()?;

        let siblings = v1::ForkRequest {
            node: name(SPOT),
            ..workload::forks(parent.clone(), 2)
        };
        begin(world, siblings.into());
        let boots = v1::ForkRequest {
            boot_disk: true,
            count: 2,
            ..fork_to(SPOT)
        };
        begin(world, boots.into());
        begin(world, workload::power(suspended, PowerAction::Resume));
        begin(world, workload::moving(elsewhere, name(SPOT)));
        world.run_for(Duration::from_millis(step * 15))?;
        during(world, kind, node, |world| {
            world.run_for(SECOND / 20)?;

            // One child stays, so that its fork goes on.
            for vm in world.state().vms.values() {
                if vm.id.to_string() != parent && !vm.name.ends_with("-2") {
                    begin(world, workload::deletion(vm.id.to_string()));
                }
            }
            world.run_for(SECOND / 2)
        })?;
        world.wait_for_rest()?;
    }
    scenario::delete_everything(world)
}

/// A node with every kind of VM leaves a cordoned cluster with full quotas, whose leader restarts meanwhile.
fn departure(world: &mut World) -> anyhow::Result<()> {
    let vms = populate(world)?;
    operator::restrict(world)?;

    let mut sender = world.patient_sender();
    sender.through = Some([SPOT].into());
    sender.attempts = 1;
    let (call, answer) = sender
        .demand(workload::leave(name(SPOT), operator::NOTICE))
        .remote_handle();
    world.clients.spawn(call);

    world.run_for(chance::millis(500..=5_000))?;
    let leader = world.leader().context("no leader")?;
    during(world, Kind::Kill, leader, |world| world.run_for(4 * SECOND))?;
    world.run_client(answer)?;
    wait_until_running_elsewhere(world, &vms.protected)
}

/// The copy of a fork's snapshot is synced before its original, whose host then loses power.
fn early_copy(world: &mut World) -> anyhow::Result<()> {
    let vm = create(world, SPOT)?;
    for _ in 0..20 {
        let fork = v1::ForkRequest {
            node: name(1),
            ..workload::forks(vm.clone(), 1)
        };
        let child = world.demand(fork)?;
        during(world, Kind::Hang, SPOT, |world| world.run_for(2 * SECOND))?;
        if Mark::UnsyncedHolder.is_reached() {
            break;
        }
        world.demand(workload::deletion(child))?;
    }
    Repair::Reboot(SPOT).carry_out(world)?;
    operator::revive(world)?;

    // Of three copies that nobody needs, one must stay.
    let snapshot = snapshot(world, &vm, 3)?;
    world.demand(workload::deletion(vm))?;
    world.demand(v1::ReplicateSnapshotRequest {
        snapshot,
        replicas: 1,
        ..Default::default()
    })?;
    world.run_for(2 * SECOND)?;
    for node in 1..=SPOT {
        world.demand(v1::PruneRequest {
            node: name(node),
            ..Default::default()
        })?;
    }
    Ok(())
}

/// A protected VM with several snapshots loses its node, while quotas are full and all other nodes are cordoned.
fn failover(world: &mut World) -> anyhow::Result<()> {
    let vm = create_protected(world)?;
    snapshot(world, &vm, 4)?;
    create(world, SPOT)?;
    operator::restrict(world)?;

    let restore_point = |world: &World| {
        anyhow::Ok(
            world
                .state()
                .restore_point(&*find(world, &vm)?)
                .map(|point| point.id),
        )
    };
    let first = restore_point(world)?;
    world.run_until("a scheduled snapshot", TIMEOUT, |world| {
        Ok(restore_point(world)? != first)
    })?;
    operator::send_all(world, |world| workload::lift_quota(&world.state()))?;
    during(world, Kind::Isolation, SPOT, |world| {
        begin(world, workload::capture(vm.clone()).into());
        world.run_for(SECOND)?;
        operator::restrict(world)?;
        wait_until_running_elsewhere(world, &vm)
    })
}

/// Two nodes with running guests are removed by force. One of them learns of that only later.
fn forced_removal(world: &mut World) -> anyhow::Result<()> {
    let vms = populate(world)?;
    let saved = snapshot(world, &vms.running, 2)?;
    world.demand(workload::resetting(vms.running.clone(), saved))?;

    // Only the earlier of this VM's two suspensions has a copy.
    let sleeper = create(world, SPOT)?;
    world.demand(workload::suspension(sleeper.clone()))?;
    world.wait_for_rest()?;
    world.demand(workload::power(sleeper.clone(), PowerAction::Resume))?;
    (1..SPOT).try_for_each(|node| world.hosts[&node].disk.fill(0))?;
    world.demand(workload::suspension(sleeper))?;

    world.demand(workload::forced_removal(name(SPOT)))?;
    (1..SPOT).try_for_each(|node| Repair::MakeRoom(node).carry_out(world))?;
    world.run_until("the end of its agent", TIMEOUT, |world| {
        Ok(world.hosts[&SPOT].is_gone)
    })?;

    // Heartbeats must first report that the disks have space again.
    world.run_for(5 * SECOND)?;
    create(world, 3)?;
    during(world, Kind::Kill, 3, |world| {
        world.demand(workload::forced_removal(name(3)))?;
        world.run_for(10 * SECOND)
    })
}

/// Lifetimes end when they should, despite a wrong clock, and a node that had nothing else is removed afterwards.
fn lifetimes(world: &mut World) -> anyhow::Result<()> {
    let renewal = |world: &World| workload::renew_lease(&world.state()).context("no request");
    let [brief, extended, leased] = [create(world, SPOT)?, create(world, 1)?, create(world, 2)?];
    let lease = world.demand(renewal(world)?)?;
    for (vm, how_long) in [
        (&brief, HowLong::TtlMs(12_000)),
        (&extended, HowLong::TtlMs(3_000)),
        (&extended, HowLong::TtlMs(3_600_000)),
        (&leased, HowLong::Lease(lease)),
    ] {
        world.demand(workload::lifetime(vm.clone(), Some(how_long)))?;
    }

    faults::cause(Kind::Loss, SPOT, world)?;
    let leader = world.leader().context("no leader")?;
    during(world, Kind::ClockJump, leader, |world| {
        for _ in 0..4 {
            world.run_for(3 * SECOND)?;
            world.demand(renewal(world)?)?;
        }
        Ok(())
    })?;
    world.run_until("the expiries and the removal", TIMEOUT, |world| {
        Ok(world.state().vms.len() == 1 && world.state().was_removed(SPOT))
    })
}

/// A host is rebooted with its VMs suspended, and then drained. The history of a VM survives both.
fn maintenance(world: &mut World) -> anyhow::Result<()> {
    let vms = populate(world)?;
    world.demand(workload::quota(&world.state(), domain::LOCAL_OWNER, 0))?;
    let phases =
        |world: &World| Vec::from_iter(world.state().vms.values().map(|vm| (vm.phase, vm.node)));
    let before = phases(world);

    world.demand(v1::DrainNodeRequest {
        node: name(SPOT),
        suspend: true,
        ..Default::default()
    })?;
    wait_until_drained(world)?;
    during(world, Kind::PowerFailure, SPOT, |world| {
        world.run_for(8 * SECOND)
    })?;
    world.run_until("the same VMs", TIMEOUT, |world| Ok(phases(world) == before))?;

    for member in world.state().vms.values().filter(|vm| vm.group.is_some()) {
        world.demand(workload::deletion(member.id.to_string()))?;
    }
    world.demand(v1::DrainNodeRequest {
        node: name(SPOT),
        ..Default::default()
    })?;
    wait_until_drained(world)?;
    world.demand(v1::DeleteNodeRequest {
        node: name(SPOT),
        ..Default::default()
    })?;

    operator::tidy_up(world)?;
    for target in [Target::Steps(1), Target::Redo(true)] {
        world.demand(workload::undoing(vms.running.clone(), target))?;
    }
    Ok(())
}

/// No other node has space during a notice. The host is switched off, and returns later.
fn missed_deadline(world: &mut World) -> anyhow::Result<()> {
    let vms = populate(world)?;
    for node in 1..SPOT {
        world.hosts[&node].disk.fill(0)?;
    }
    let answer = world.run_client(
        world
            .patient_sender()
            .send(workload::leave(name(SPOT), 8 * SECOND)),
    )?;
    Mark::MissedDeadline
        .count_if(answer.is_err() && find(world, &vms.protected)?.power == Power::Suspended);

    during(world, Kind::PowerFailure, SPOT, |world| {
        (1..SPOT).try_for_each(|node| Repair::MakeRoom(node).carry_out(world))?;
        wait_until_running_elsewhere(world, &vms.protected)
    })
}

/// The leader, and then another node, can call but not be called, or the reverse. The others carry on without it.
fn one_way_links(world: &mut World) -> anyhow::Result<()> {
    let vm = create(world, SPOT)?;
    let template = snapshot(world, &vm, 4)?;
    for (kind, is_leader) in [
        (Kind::Unreachable, true),
        (Kind::Mute, true),
        (Kind::Unreachable, false),
    ] {
        let node = if is_leader {
            world.leader().context("no leader")?
        } else {
            SPOT
        };
        let mut sender = world.patient_sender();
        sender.timeout = 15 * SECOND;
        sender.through = Some((1..=SPOT).filter(|other| *other != node).collect());

        let fork = v1::ForkRequest {
            spread: true,
            ..workload::forks(template.clone(), 4)
        };
        during(world, kind, node, |world| {
            world.run_client(sender.demand(fork)).map(drop)
        })?;
        world.wait_for_health()?;
    }
    Ok(())
}

/// A node is too slow to claim a child or a resume, and continues while another node is about to start the same VM.
fn reassignment(world: &mut World) -> anyhow::Result<()> {
    let other = world.add_host(Membership::Ephemeral)?;
    world.wait_for_health()?;
    // These VMs keep both nodes from being removed as dead.
    create(world, other)?;
    let parent = create(world, SPOT)?;
    let template = snapshot(world, &parent, 5)?;

    let sleeper = create(world, SPOT)?;
    world.demand(workload::copy_everything())?;
    world.demand(workload::suspension(sleeper.clone()))?;
    for node in 1..SPOT {
        world.demand(workload::scheduling(name(node), false))?;
    }

    let fork = v1::ForkRequest {
        spread: true,
        ..workload::forks(template, 1)
    };
    for request in [fork.into(), workload::power(sleeper, PowerAction::Resume)] {
        world.wait_for_rest()?;
        begin(world, request);
        let slow = wait_for_unclaimed(world, None)?;
        let partition = faults::isolate(slow, world);
        let next = wait_for_unclaimed(world, Some(slow))?;
        during(world, Kind::Hang, next, |world| {
            partition.carry_out(world)?;
            world.run_for(2 * SECOND)
        })?;
        world.wait_for_health()?;
    }
    Ok(())
}

/// Runs until a node other than `former` has just learned of a VM that it must claim.
fn wait_for_unclaimed(world: &mut World, former: Option<NodeId>) -> anyhow::Result<NodeId> {
    let deadline = time::now() + TIMEOUT;
    loop {
        let found = world
            .hosts
            .values()
            .filter(|host| Some(host.id) != former)
            .find(|host| {
                let state = host.node().map(|node| node.cluster.state());
                state.is_some_and(|state| {
                    state
                        .vms
                        .of(host.id)
                        .any(|vm| vm.tentative.is_some() || vm.is_going_back)
                })
            });
        if let Some(host) = found {
            return Ok(host.id);
        }
        ensure!(time::now() < deadline, "no node has got the VM");
        world.step(deadline)?;
    }
}

/// Every VM changes after a backup, and a node joins.
fn restore(world: &mut World) -> anyhow::Result<()> {
    let vms = populate(world)?;
    world.demand(workload::lifetime(
        vms.running.clone(),
        Some(HowLong::TtlMs(5_000)),
    ))?;
    let backup = world.state();

    operator::revive(world)?;
    let newer = world.add_host(Membership::Ephemeral)?;
    world.wait_for_health()?;
    create(world, newer)?;
    world.demand(workload::moving(vms.protected, name(newer)))?;
    world.demand(workload::suspension(vms.running))?;
    operator::restore_and_return(world, &backup)
}

/// A VM goes through all its states while its saved ones have second copies. The dry runs judge each step.
fn second_copies(world: &mut World) -> anyhow::Result<()> {
    world.demand(workload::copy_everything())?;
    let vm = create(world, SPOT)?;
    let saved = snapshot(world, &vm, 0)?;
    for request in [
        workload::suspension(vm.clone()),
        workload::power(vm.clone(), PowerAction::Resume),
        workload::resetting(vm.clone(), saved).into(),
        workload::power(vm.clone(), PowerAction::Stop),
        workload::moving(vm.clone(), name(1)),
    ] {
        world.demand(request)?;
        world.wait_for_rest()?;
    }

    // The disk has no record on its new node, which must still trust it after a reboot.
    during(world, Kind::PowerFailure, 1, |_| Ok(()))?;
    world.wait_for_health()?;
    world.demand(workload::moving(vm, name(2))).map(drop)
}
