//! Causes random faults, and ends each of them after a while.

use std::time::Duration;

use domain::{NodeId, OperationState};

use crate::{
    runtime::{
        chance, time,
        trace::{self, event},
    },
    world::World,
};

#[derive(Debug, Clone, Copy)]
enum Kind {
    Kill,
    PowerFailure,
    BrokenLink,
    Isolation,
    ClockJump,
    FullDisk,
    StalledDisk,
    MissingStore,
}

const KINDS: [(u64, Kind); 8] = [
    (6, Kind::Kill),
    (2, Kind::PowerFailure),
    (3, Kind::BrokenLink),
    (2, Kind::Isolation),
    (1, Kind::ClockJump),
    (2, Kind::FullDisk),
    (2, Kind::StalledDisk),
    (1, Kind::MissingStore),
];

/// What ends a fault.
#[derive(Debug)]
enum Repair {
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

    pub fn step(&mut self, world: &mut World) -> anyhow::Result<()> {
        let now = time::now();
        for (_, repair) in self.repairs.extract_if(.., |(due, _)| *due <= now) {
            repair.carry_out(world)?;
        }

        if self.next <= now
            && let Some(kind) = chance::weighted(&self.kinds)
        {
            self.next = now + chance::millis(0..=self.longest_calm);
            let repair = cause(kind, world)?;
            self.repairs
                .extend(repair.map(|repair| (now + length(), repair)));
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

    let any = chance::number(1..=world.hosts.len() as u64);
    chance::pick(working.flatten().chain([any])).unwrap_or(any)
}

fn cause(kind: Kind, world: &mut World) -> anyhow::Result<Option<Repair>> {
    let node = victim(world);
    let others = (1..=world.hosts.len() as u64).filter(|other| *other != node);
    event!("FAULT {kind:?} of node{node}");
    trace::count("faults");

    Ok(match kind {
        Kind::Kill => {
            world.host_mut(node).kill_agent();
            Some(Repair::StartAgent(node))
        }
        Kind::PowerFailure => {
            world.host_mut(node).lose_power()?;
            Some(Repair::StartAgent(node))
        }
        Kind::BrokenLink => {
            let directions = others.flat_map(|other| [(node, other), (other, node)]);
            Some(break_links(world, chance::pick(directions)))
        }
        Kind::Isolation => {
            let directions = others.flat_map(|other| [(node, other), (other, node)]);
            Some(break_links(world, directions))
        }
        Kind::ClockJump => jump_clock(world, node),
        // Only an agent that has started has released its reserve.
        Kind::FullDisk if world.host_mut(node).node().is_none() => None,
        Kind::FullDisk => {
            let free = chance::number(0..=12) * os::PAGE as u64;
            world.host_mut(node).disk.fill(free)?;
            Some(Repair::MakeRoom(node))
        }
        Kind::StalledDisk => {
            world.host_mut(node).disk_stalls_until = time::now() + chance::millis(50..=3_000);
            None
        }
        Kind::MissingStore => {
            world.store.hide()?;
            Some(Repair::ShowStore)
        }
    })
}

fn break_links(world: &World, directions: impl IntoIterator<Item = (NodeId, NodeId)>) -> Repair {
    let directions = Vec::from_iter(directions);
    for (from, to) in &directions {
        event!("nothing arrives from node{from} at node{to}");
        world.network.break_link(*from, *to);
    }
    Repair::MendLinks(directions)
}

/// The cluster's time is the median of the voters' clocks, so only one clock is wrong at a time.
fn jump_clock(world: &mut World, node: NodeId) -> Option<Repair> {
    const DAY_MS: u64 = 86_400_000;
    if world.hosts.iter().any(|host| host.clock_error != 0) {
        return None;
    }

    let error = chance::number(0..=2 * DAY_MS).cast_signed() - DAY_MS.cast_signed();
    world.host_mut(node).clock_error = error;
    Some(Repair::SetClock(node))
}

impl Repair {
    fn carry_out(self, world: &mut World) -> anyhow::Result<()> {
        event!("REPAIR {self:?}");
        match self {
            Self::StartAgent(node) => world.host_mut(node).start_agent()?,
            Self::MendLinks(directions) => {
                for (from, to) in directions {
                    world.network.mend_link(from, to);
                }
            }
            Self::SetClock(node) => world.host_mut(node).clock_error = 0,
            Self::MakeRoom(node) => world.host_mut(node).disk.make_room()?,
            Self::ShowStore => world.store.show()?,
        }
        Ok(())
    }
}
