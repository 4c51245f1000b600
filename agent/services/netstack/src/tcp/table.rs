//! All TCP connections of a guest: finds the one for a segment, gives out their buffers, and lets them send in turns.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::SocketAddrV4,
    time::Duration,
};

use smoltcp::{
    phy::ChecksumCapabilities,
    wire::{Ipv4Packet, TcpControl, TcpPacket, TcpRepr},
};

use super::{
    connection::{Connection, NextTurn},
    segment::Ends,
    socket::Buffers,
};
use crate::output::Output;

/// Minimum time between two searches for expired timers. The shortest timer takes a second.
const TIMER_RESOLUTION: Duration = Duration::from_millis(100);

/// A size of buffers, and how many connections can have it at once.
struct Tier {
    connections: usize,
    buffers: Buffers,
}

/// A connection gets the largest buffers that are left. 2,048 connections have 73 MiB together.
const TIERS: [Tier; 4] = [
    tier(8, (1 << 20) - 1, 256 << 10),
    tier(56, (64 << 10) - 1, 128 << 10),
    tier(448, 32 << 10, 32 << 10),
    tier(usize::MAX, 8 << 10, 8 << 10),
];

const fn tier(connections: usize, from_guest: usize, to_guest: usize) -> Tier {
    Tier {
        connections,
        buffers: Buffers {
            from_guest,
            to_guest,
        },
    }
}

/// Never used twice, unlike the addresses of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(u64);

struct Entry {
    connection: Connection,
    /// The index in [`TIERS`], once the connection is accepted.
    tier: Option<usize>,
    /// True while the connection is in [`Connections::turns`].
    is_scheduled: bool,
    deadline: Option<Duration>,
}

pub struct Connections {
    entries: BTreeMap<ConnectionId, Box<Entry>>,
    /// The connections that are not closed.
    by_ends: BTreeMap<Ends, ConnectionId>,
    /// The connections that may have a segment to send.
    turns: VecDeque<ConnectionId>,
    /// Number of connections in each of [`TIERS`].
    tiers: [usize; TIERS.len()],
    /// When to search for expired timers.
    deadline: Option<Duration>,
    last_id: u64,
    seed: u64,
}

impl Connections {
    pub fn new(seed: u64) -> Self {
        Self {
            entries: BTreeMap::new(),
            by_ends: BTreeMap::new(),
            turns: VecDeque::new(),
            tiers: [0; TIERS.len()],
            deadline: None,
            last_id: 0,
            seed,
        }
    }

    /// A connection exists until it is [released](Self::release).
    pub fn get(&mut self, id: ConnectionId) -> io::Result<&mut Connection> {
        let entry = self.entries.get_mut(&id);
        Ok(&mut entry.ok_or(io::ErrorKind::NotConnected)?.connection)
    }

    /// Handles a TCP packet between unicast addresses. Returns the new connection if the packet asks for one.
    pub fn receive(
        &mut self,
        packet: &Ipv4Packet<&[u8]>,
        max_connections: usize,
        now: Duration,
        output: &mut Output,
    ) -> Option<(ConnectionId, Ends)> {
        let (ends, segment) = parse(packet)?;
        let is_syn = segment.control == TcpControl::Syn && segment.ack_number.is_none();

        if let Some(&id) = self.by_ends.get(&ends) {
            let connection = self.get(id).ok()?;
            let is_replaced = is_syn && !connection.has_begun_with(&segment);
            if is_replaced {
                // The guest has forgotten the earlier connection, for example in a reboot.
                connection.close();
            } else {
                connection.receive(packet.as_ref(), &segment, now, output);
            }

            if connection.is_closed() {
                self.by_ends.remove(&ends);
            }
            self.schedule(id);
            if !is_replaced {
                return None;
            }
        }

        // This also ends the connections that a fork has inherited.
        if !is_syn || self.entries.len() >= max_connections {
            ends.reset(&segment, output);
            return None;
        }
        Some((self.insert(Connection::new(ends, &segment)), ends))
    }

    fn insert(&mut self, connection: Connection) -> ConnectionId {
        self.last_id += 1;
        let id = ConnectionId(self.last_id);
        self.by_ends.insert(connection.ends, id);

        let entry = Entry {
            connection,
            tier: None,
            is_scheduled: false,
            deadline: None,
        };
        self.entries.insert(id, Box::new(entry));
        id
    }

    /// Gives a connection its buffers, and answers its SYN. Returns `false` if it does not wait for that.
    pub fn accept(&mut self, id: ConnectionId, output: &mut Output) -> bool {
        let entry = self.entries.get_mut(&id);
        let Some(entry) = entry.filter(|entry| entry.connection.awaits_verdict()) else {
            return false;
        };

        let is_full = |index: &usize| self.tiers[*index] == TIERS[*index].connections;
        let tier = (0..TIERS.len()).take_while(is_full).count();
        self.tiers[tier] += 1;
        entry.tier = Some(tier);

        let seed = self.seed.wrapping_add(id.0);
        entry.connection.accept(TIERS[tier].buffers, seed, output);
        self.schedule(id);
        true
    }

    /// Notes that a connection's stream was dropped. The connection is removed once the guest knows its end.
    pub fn release(&mut self, id: ConnectionId) {
        if let Ok(connection) = self.get(id) {
            connection.release();
            self.schedule(id);
        }
    }

    /// Gives a connection a turn in the next [`dispatch`](Self::dispatch).
    pub fn schedule(&mut self, id: ConnectionId) {
        if let Some(entry) = self.entries.get_mut(&id)
            && !std::mem::replace(&mut entry.is_scheduled, true)
        {
            self.turns.push_back(id);
        }
    }

    /// When [`dispatch`](Self::dispatch) must be called at the latest.
    pub fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Sends the segments that are due, as far as `output` has room.
    pub fn dispatch(&mut self, now: Duration, output: &mut Output) {
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            self.schedule_expired(now);
        }

        while output.has_room_for_segments()
            && let Some(id) = self.turns.pop_front()
        {
            self.give_turn(id, now, output);
        }

        if self.entries.is_empty() {
            self.turns = VecDeque::new();
            self.deadline = None;
        }
    }

    fn schedule_expired(&mut self, now: Duration) {
        self.deadline = None;
        let mut expired = Vec::new();

        for (id, entry) in &mut self.entries {
            if entry.deadline.take_if(|at| *at <= now).is_some() {
                expired.push(*id);
            }
            self.deadline = earlier(self.deadline, entry.deadline, now);
        }
        expired.into_iter().for_each(|id| self.schedule(id));
    }

    fn give_turn(&mut self, id: ConnectionId, now: Duration, output: &mut Output) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        entry.is_scheduled = false;
        entry.deadline = None;

        match entry.connection.take_turn(now, output) {
            NextTurn::Now => return self.schedule(id),
            NextTurn::At(at) => entry.deadline = Some(at),
            NextTurn::OnChange => {}
        }
        self.deadline = earlier(self.deadline, entry.deadline, now);

        let connection = &entry.connection;
        if connection.is_closed() && self.by_ends.get(&connection.ends) == Some(&id) {
            self.by_ends.remove(&connection.ends);
        }
        if connection.is_finished() {
            if let Some(tier) = entry.tier {
                self.tiers[tier] -= 1;
            }
            self.entries.remove(&id);
        }
    }
}

/// Returns the time of the next search for expired timers, given one more `timer`.
fn earlier(search: Option<Duration>, timer: Option<Duration>, now: Duration) -> Option<Duration> {
    let timer = timer.map(|at| at.max(now + TIMER_RESOLUTION));
    search.into_iter().chain(timer).min()
}

fn parse<'a>(packet: &Ipv4Packet<&'a [u8]>) -> Option<(Ends, TcpRepr<'a>)> {
    let segment = TcpRepr::parse(
        &TcpPacket::new_checked(packet.payload()).ok()?,
        &packet.src_addr().into(),
        &packet.dst_addr().into(),
        &ChecksumCapabilities::ignored(),
    )
    .ok()?;

    let ends = Ends {
        guest: SocketAddrV4::new(packet.src_addr(), segment.src_port),
        server: SocketAddrV4::new(packet.dst_addr(), segment.dst_port),
    };
    Some((ends, segment))
}
