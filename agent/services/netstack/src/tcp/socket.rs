//! One TCP socket of smoltcp, with an interface of its own that has the server's address.

use std::{net::Ipv4Addr, time::Duration};

use smoltcp::{
    iface::{Config, Interface, PollResult, SocketHandle, SocketSet, SocketStorage},
    phy::{Checksum, Device, DeviceCapabilities, Medium, RxToken, TxToken},
    socket::tcp,
    time::Instant,
    wire::{HardwareAddress, IpCidr, IpProtocol, Ipv4Packet, TcpPacket},
};

use super::segment::Ends;
use crate::output::Output;

/// A guest with a large MTU gets segments of this fraction of its window. With fewer in flight, it would delay its
/// acknowledgments.
const SEGMENTS_PER_WINDOW: usize = 4;
/// Bytes of the IP and TCP headers.
const HEADERS: usize = 40;
/// Limit for packets. The card has no offloads, so Linux sends each one from contiguous memory, for which it cannot
/// wait. A fragmented guest often has no block of more than 32 KiB.
const MAX_MTU: usize = 30 << 10;

/// The sizes of a socket's buffers, which cannot change later.
#[derive(Debug, Clone, Copy)]
pub struct Buffers {
    /// From 64 KiB on, must be one less than a power of two. smoltcp scales the window of its SYN, too, and would
    /// otherwise accept more than fits.
    pub from_guest: usize,
    pub to_guest: usize,
}

pub struct Socket {
    guest: Ipv4Addr,
    /// The longest packet in either direction. The guest names its own limit in its SYN.
    mtu: usize,
    interface: Interface,
    set: SocketSet<'static>,
    handle: SocketHandle,
}

impl Socket {
    /// Returns a socket that waits for the guest's SYN. `None` if the server's port is 0.
    pub fn listen(ends: Ends, buffers: Buffers, seed: u64, output: &mut Output) -> Option<Self> {
        let mut socket = tcp::Socket::new(
            tcp::SocketBuffer::new(vec![0; buffers.from_guest]),
            tcp::SocketBuffer::new(vec![0; buffers.to_guest]),
        );
        // Frames are handled in batches, which saves as many segments as these two would, without a delay.
        socket.set_ack_delay(None);
        socket.set_nagle_enabled(false);
        socket.listen(ends.server.port()).ok()?;

        let guest = *ends.guest.ip();
        let mtu = MAX_MTU.min(buffers.from_guest / SEGMENTS_PER_WINDOW + HEADERS);
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = seed;
        let mut interface =
            Interface::new(config, &mut Port::new(guest, mtu, output), Instant::ZERO);
        interface.update_ip_addrs(|addresses| {
            addresses.extend([IpCidr::new((*ends.server.ip()).into(), 32)]);
        });

        let mut set = SocketSet::new(vec![SocketStorage::EMPTY]);
        let handle = set.add(socket);
        Some(Self {
            guest,
            mtu,
            interface,
            set,
            handle,
        })
    }

    pub fn tcp(&mut self) -> &mut tcp::Socket<'static> {
        self.set.get_mut(self.handle)
    }

    /// True if the guest has acknowledged all bytes, but not the FIN after them.
    pub fn awaits_only_fin(&mut self) -> bool {
        use tcp::State::{Closing, FinWait1, LastAck};
        matches!(self.tcp().state(), FinWait1 | Closing | LastAck) && self.tcp().send_queue() == 0
    }

    /// Handles an IP packet from the guest.
    pub fn receive(&mut self, packet: &[u8], now: Duration, output: &mut Output) {
        let mut port = Port::new(self.guest, self.mtu, output);
        port.incoming = Some(packet);
        self.interface
            .poll_ingress_single(instant(now), &mut port, &mut self.set);
    }

    /// Sends one segment. Returns `false` if none is due.
    pub fn send(&mut self, now: Duration, output: &mut Output) -> bool {
        let mut port = Port::new(self.guest, self.mtu, output);
        let result = self
            .interface
            .poll_egress(instant(now), &mut port, &mut self.set);
        result == PollResult::SocketStateChanged
    }

    /// When the socket's next timer expires.
    pub fn deadline(&mut self, now: Duration) -> Option<Duration> {
        let delay = self.interface.poll_delay(instant(now), &self.set)?;
        Some(now + Duration::from(delay))
    }
}

fn instant(time: Duration) -> Instant {
    Instant::from_micros(time.as_micros() as i64)
}

/// The device of a socket's interface for one call. It takes every segment, because smoltcp forgets a fast retransmission
/// for which a device has no room. So callers check for room first.
struct Port<'a> {
    incoming: Option<&'a [u8]>,
    guest: Ipv4Addr,
    mtu: usize,
    output: &'a mut Output,
}

impl<'a> Port<'a> {
    fn new(guest: Ipv4Addr, mtu: usize, output: &'a mut Output) -> Self {
        Self {
            incoming: None,
            guest,
            mtu,
            output,
        }
    }
}

struct Incoming<'a>(&'a [u8]);

struct Outgoing<'a> {
    guest: Ipv4Addr,
    output: &'a mut Output,
}

impl Device for Port<'_> {
    type RxToken<'a>
        = Incoming<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = Outgoing<'a>
    where
        Self: 'a;

    fn receive(&mut self, now: Instant) -> Option<(Incoming<'_>, Outgoing<'_>)> {
        let packet = self.incoming.take()?;
        Some((Incoming(packet), self.transmit(now)?))
    }

    fn transmit(&mut self, _now: Instant) -> Option<Outgoing<'_>> {
        Some(Outgoing {
            guest: self.guest,
            output: self.output,
        })
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = self.mtu;
        capabilities.checksum.ipv4 = Checksum::Tx;
        capabilities.checksum.tcp = Checksum::None;
        capabilities
    }
}

impl RxToken for Incoming<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(self.0)
    }
}

impl TxToken for Outgoing<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        let packet = self.output.packet(self.guest, length);
        let result = write(packet);
        complete(Ipv4Packet::new_unchecked(packet));
        result
    }
}

/// Corrects the window of a packet from smoltcp, and adds the checksum of TCP.
///
/// smoltcp rounds a scaled window down, and so takes back bytes that it has offered. If a FIN comes with those bytes,
/// it accepts the FIN and loses them. The guest is therefore offered one unit less.
fn complete(mut packet: Ipv4Packet<&mut [u8]>) {
    let from = packet.src_addr().into();
    let to = packet.dst_addr().into();
    if packet.next_header() == IpProtocol::Tcp {
        let mut segment = TcpPacket::new_unchecked(packet.payload_mut());
        segment.set_window_len(segment.window_len().saturating_sub(1));
        segment.fill_checksum(&from, &to);
    }
}
