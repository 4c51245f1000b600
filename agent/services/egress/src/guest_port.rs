//! The guest's side of a UDP or ping socket on its [`link`](crate::link).

use std::{net::SocketAddrV4, sync::Arc};

use domain::egress::HOST;
use netstack::{Datagram, DatagramKind, IcmpReport, Stack};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    time::Instant,
};

use crate::vm::Vm;

/// Maximum length of the payload of a packet.
pub const MAX_PAYLOAD: usize = 64 << 10;

/// A packet from the guest.
pub struct Packet {
    pub kind: DatagramKind,
    pub to: SocketAddrV4,
    datagram: Datagram,
    _memory: OwnedSemaphorePermit,
}

impl Packet {
    /// Returns `None` if the VM has no memory left for packets.
    pub fn new(vm: &Vm, datagram: Datagram) -> Option<Self> {
        Some(Self {
            kind: datagram.kind,
            to: datagram.destination,
            _memory: vm.reserve_packet(datagram.payload().len())?,
            datagram,
        })
    }

    /// The data of a UDP datagram, or the ICMP message of a ping.
    pub fn payload(&self) -> &[u8] {
        self.datagram.payload()
    }
}

/// The traffic of a socket in both directions.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    pub packets: u64,
    pub latest: Option<Instant>,
}

impl Usage {
    pub fn count_packet(&mut self) {
        self.packets += 1;
        self.latest = Some(Instant::now());
    }
}

pub struct GuestPort {
    pub stack: Stack,
    /// The guest's address and port, or the identifier of its pings.
    pub source: SocketAddrV4,
    pub packets: mpsc::Receiver<Packet>,
    pub usage: Arc<Mutex<Usage>>,
}

impl GuestPort {
    /// Passes a packet to the guest. It is dropped if the guest has no room for it, as in any network.
    pub fn deliver(&self, kind: DatagramKind, from: SocketAddrV4, payload: &[u8]) {
        self.usage.lock().count_packet();
        let from = as_guest_sees(from);
        match kind {
            DatagramKind::Udp => self.stack.send_udp(from, self.source, payload),
            DatagramKind::Ping => self.stack.send_echo_reply(*from.ip(), self.source, payload),
        }
    }

    /// Passes on an error about a packet for `to`.
    pub fn report(&self, report: IcmpReport, kind: DatagramKind, to: SocketAddrV4, payload: &[u8]) {
        self.stack
            .report(report, kind, self.source, as_guest_sees(to), payload);
    }

    /// Answers a packet of this port with "unreachable".
    pub fn reject(&self, packet: &Packet) {
        self.stack.reject(&packet.datagram);
    }
}

fn as_guest_sees(mut peer: SocketAddrV4) -> SocketAddrV4 {
    if peer.ip().is_loopback() {
        peer.set_ip(HOST);
    }
    peer
}
