//! Causes random faults, and ends each of them after a while.

use std::time::Duration;

use control::reconcile::host_shutdown;
use domain::{NodeId, OperationState, VmId};
use futures::FutureExt as _;
use qemu::exits::Cause;

use crate::{
    coverage::Mark,
    oracle::Wish,
    runtime::{chance, time, trace::event},
    workload,
    world::{Membership, World},
};

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Kill,
    /// Kills the agent, or cuts the power, at a failpoint.
    Crash,
    Hang,
    PowerFailure,
    BrokenLink,
    Isolation,
    /// A firewall drops the other nodes' connections to a node. Its own still work.
    Unreachable,
    /// The reverse of that.
    Mute,
    /// Either, between two nodes only.
    FilteredLink,
    ClockJump,
    FullDisk,
    StalledDisk,
    MissingStore,
    Join,
    /// A host is switched off or rebooted after a notice.
    Leave,
    /// A host vanishes for good.
    Loss,
    /// A host saves its VMs and reboots, as at `shutdown -r`.
    Shutdown,
    /// A guest ends in one of the [`GUEST_ENDS`].
    GuestEnd,
}

const KINDS: [(u64, Kind); 18] = [
    (4, Kind::GuestEnd),
    (1, Kind::Shutdown),
    (4, Kind::Kill),
    (6, Kind::Crash),
    (2, Kind::Hang),
    (3, Kind::Join),
    (2, Kind::Leave),
    (1, Kind::Loss),
    (2, Kind::PowerFailure),
    (3, Kind::BrokenLink),
    (2, Kind::Isolation),
    (1, Kind::Unreachable),
    (1, Kind::Mute),
    (1, Kind::FilteredLink),
    (1, Kind::ClockJump),
    (2, Kind::FullDisk),
    (2, Kind::StalledDisk),
    (1, Kind::MissingStore),
];

/// The time that a host has to leave.
const NOTICE: Duration = Duration::from_secs(12);

/// The time that a host has to save its VMs. Without a majority, the guests shut down after 10 s.
pub const SHUTDOWN_TIME: Duration = Duration::from_secs(15);
pub const GUEST_ENDS: [Cause; 4] = [Cause::Crash, Cause::Panic, Cause::Reboot, Cause::Poweroff];

/// What ends a fault.
#[derive(Debug)]
pub enum Repair {
    Continue(NodeId),
    /// Switches a host off, and asks for the removal of its node.
    Remove(NodeId),
    Reboot(NodeId),
    StartAgent(NodeId),
    MendLinks(Vec<(NodeId, NodeId)>),
    SetClock(NodeId),
    MakeRoom(NodeId),
    ShowStore,
}

pub struct Faults {
    kinds: Vec<(u64, Kind)>,
    /// The longest time between two faults.
    longest_calm: u64,
    next: Duration,
    repairs: Vec<(Duration, Repair)>,
}

impl Faults {
    /// Each run leaves out some kinds. A fault that ends most operations early would otherwise hide what others cause.
    pub fn new() -> Self {
        Self {
            kinds: KINDS.into_iter().filter(|_| !chance::one_in(3)).collect(),
            longest_calm: chance::number(1_000..=8_000),
            next: time::now(),
            repairs: Vec::new(),
        }
    }

    /// When the next fault begins or ends.
    pub fn due(&self) -> Duration {
        self.repairs
            .iter()
            .map(|(due, _)| *due)
            .fold(self.next, Duration::min)
    }

    pub fn step(&mut self, world: &mut World) -> anyhow::Result<()> {
        let now = time::now();
        for (_, repair) in self.repairs.extract_if(.., |(due, _)| *due <= now) {
            repair.carry_out(world)?;
        }

        if self.next <= now
            && let Some(kind) = chance::weighted(&self.kinds)
        {
            self.next = now + chance::millis(0..=self.longest_calm);
            let length = match kind {
                Kind::Leave => NOTICE,
                Kind::Shutdown => SHUTDOWN_TIME,
                _ => length(),
            };
            let repair = cause(kind, victim(world), world)?;
            self.repairs
                .extend(repair.map(|repair| (now + length, repair)));
        }
        Ok(())
    }

    pub fn repair_all(self, world: &mut World) -> anyhow::Result<()> {
        self.repairs
            .into_iter()
            .try_for_each(|(_, repair)| repair.carry_out(world))
    }
}

/// Some faults end before anybody notices them, and some last until the cluster gives a node up.
fn length() -> Duration {
    match chance::number(1..=8) {
        1..=3 => chance::millis(10..=500),
        4..=7 => chance::millis(500..=5_000),
        _ => chance::millis(5_000..=30_000),
    }
}

/// Prefers the nodes that work on an operation, where a fault does the most harm.
fn victim(world: &World) -> NodeId {
    let state = world.state();
    let open = state
        .operations
        .values()
        .filter(|operation| operation.state == OperationState::Open);
    let working = open.flat_map(|operation| [Some(operation.node), operation.to]);

    let any = chance::pick(state.nodes.keys().copied()).unwrap_or(1);
    chance::pick(working.flatten().chain([any])).unwrap_or(any)
}

/// Makes a node stop answering, in one of the ways in which that happens.
pub fn silence(node: NodeId, world: &mut World) -> anyhow::Result<Option<Repair>> {
    let kind = chance::pick([Kind::Kill, Kind::Hang, Kind::PowerFailure, Kind::Isolation]);
    cause(kind.unwrap_or(Kind::Kill), node, world)
}

/// Breaks all links between `node` and the other nodes. Clients still reach it.
pub fn isolate(node: NodeId, world: &mut World) -> Repair {
    world
        .hosts
        .entry(node)
        .and_modify(|host| host.has_had_fault = true);
    break_links(world, links_of(world, node))
}

pub fn cause(kind: Kind, node: NodeId, world: &mut World) -> anyhow::Result<Option<Repair>> {
    event!("FAULT {kind:?} of node{node}");
    Mark::Fault.count();
    world.host_mut(node)?.has_had_fault = true;

    Ok(match kind {
        Kind::Kill => {
            world.host_mut(node)?.kill_agent();
            Some(Repair::StartAgent(node))
        }
        Kind::Crash => {
            world.hosts[&node].crash_after(chance::number(1..=20));
            Some(Repair::StartAgent(node))
        }
        Kind::Hang => {
            world.host_mut(node)?.hangs = true;
            Some(Repair::Continue(node))
        }
        Kind::PowerFailure => {
            world.host_mut(node)?.lose_power()?;
            Some(Repair::StartAgent(node))
        }
        Kind::BrokenLink => Some(break_links(world, chance::pick(links_of(world, node)))),
        Kind::Isolation => Some(isolate(node, world)),
        Kind::Unreachable => Some(filter(
            world,
            links_of(world, node).filter(|(_, to)| *to == node),
        )),
        Kind::Mute => Some(filter(
            world,
            links_of(world, node).filter(|(from, _)| *from == node),
        )),
        Kind::FilteredLink => Some(filter(world, chance::pick(links_of(world, node)))),
        Kind::ClockJump => jump_clock(world, node),
        // Only an agent that has started has released its reserve.
        Kind::FullDisk if world.host_mut(node)?.node().is_none() => None,
        Kind::FullDisk => {
            let free = chance::number(0..=12) * os::PAGE as u64;
            world.host_mut(node)?.disk.fill(free)?;
            Some(Repair::MakeRoom(node))
        }
        Kind::StalledDisk => {
            world.host_mut(node)?.disk_stalls_until = time::now() + chance::millis(50..=3_000);
            None
        }
        Kind::MissingStore => {
            world.store.hide()?;
            Some(Repair::ShowStore)
        }
        Kind::Join => {
            let membership = if chance::one_in(4) {
                Membership::Permanent
            } else {
                Membership::Ephemeral
            };
            world.begin_join(node, membership);
            None
        }
        Kind::Leave | Kind::Loss => take_away(kind, node, world)?,
        Kind::Shutdown => world.hosts[&node].node().cloned().map(|agent| {
            world.oracle.allow(Wish::ShutDown(node));
            world.hosts[&node].spawn(async move {
                host_shutdown::save_vms(&agent).await;
            });
            Repair::Reboot(node)
        }),
        Kind::GuestEnd => {
            let vm = chance::pick(world.state().vms.of(node)).map(|vm| vm.id);
            if let Some((vm, cause)) = vm.zip(chance::pick(GUEST_ENDS)) {
                end_guest(world, vm, cause);
            }
            None
        }
    })
}

/// Does nothing unless the guest runs.
pub fn end_guest(world: &World, vm: VmId, cause: Cause) {
    if cause == Cause::Poweroff {
        world.oracle.allow(Wish::Stop(vm));
    }
    Mark::Fault.count();
    Mark::GuestEnd.count_if(world.processes.end_guest(vm, cause));
}

/// Takes at most one permanent node in a run, so that a majority of the voters remains.
fn take_away(kind: Kind, node: NodeId, world: &mut World) -> anyhow::Result<Option<Repair>> {
    let state = world.state();
    let is_ephemeral = state.nodes.get(&node).is_some_and(|node| node.is_ephemeral);
    if !is_ephemeral && std::mem::replace(&mut world.has_lost_permanent_node, true) {
        return Ok(None);
    }

    let host = world.host_mut(node)?;
    if matches!(kind, Kind::Loss) {
        host.switch_off();
    } else {
        let mut sender = world.sender();
        sender.timeout = NOTICE;
        world.clients.spawn(
            sender
                .send(workload::leave(state.node_name(node), NOTICE))
                .map(drop),
        );
        if chance::one_in(2) {
            return Ok(Some(Repair::Reboot(node)));
        }
    }
    Ok(Some(Repair::Remove(node)))
}

/// Both directions between a node and each other one.
fn links_of(world: &World, node: NodeId) -> impl Iterator<Item = (NodeId, NodeId)> {
    let others = world
        .hosts
        .keys()
        .copied()
        .filter(move |other| *other != node);
    others.flat_map(move |other| [(node, other), (other, node)])
}

fn break_links(world: &World, directions: impl IntoIterator<Item = (NodeId, NodeId)>) -> Repair {
    let directions = Vec::from_iter(directions);
    for (from, to) in &directions {
        event!("nothing arrives from node{from} at node{to}");
        world.network.break_link(*from, *to);
    }
    Repair::MendLinks(directions)
}

fn filter(world: &World, connections: impl IntoIterator<Item = (NodeId, NodeId)>) -> Repair {
    Mark::OneWayLink.count();
    let connections = Vec::from_iter(connections);
    for (caller, listener) in &connections {
        event!("node{caller} cannot call node{listener}");
        world.network.filter(*caller, *listener);
    }
    Repair::MendLinks(connections)
}

/// The cluster's time is the median of the voters' clocks, so only one clock is wrong at a time.
fn jump_clock(world: &mut World, node: NodeId) -> Option<Repair> {
    const DAY_MS: u64 = 86_400_000;
    if world.hosts.values().any(|host| host.clock_error != 0) {
        return None;
    }

    let error = chance::number(0..=2 * DAY_MS).cast_signed() - DAY_MS.cast_signed();
    world.hosts.get_mut(&node)?.clock_error = error;
    Some(Repair::SetClock(node))
}

impl Repair {
    pub fn carry_out(self, world: &mut World) -> anyhow::Result<()> {
        event!("REPAIR {self:?}");
        match self {
            Self::StartAgent(node) => {
                let host = world.host_mut(node)?;
                host.crash_after(0);
                host.start_agent()?;
            }
            Self::Reboot(node) => {
                world.host_mut(node)?.lose_power()?;
                world.oracle.withdraw(Wish::ShutDown(node));
                world.host_mut(node)?.start_agent()?;
            }
            Self::Continue(node) => world.host_mut(node)?.hangs = false,
            Self::Remove(node) => {
                world.host_mut(node)?.switch_off();
                if let Some(member) = world.state().nodes.get(&node) {
                    let removal = workload::forced_removal(member.name.clone());
                    world.clients.spawn(world.sender().send(removal).map(drop));
                }
            }
            Self::MendLinks(directions) => {
                for (from, to) in directions {
                    world.network.mend_link(from, to);
                }
            }
            Self::SetClock(node) => world.host_mut(node)?.clock_error = 0,
            Self::MakeRoom(node) => world.host_mut(node)?.disk.make_room()?,
            Self::ShowStore => world.store.show()?,
        }
        Ok(())
    }
}
