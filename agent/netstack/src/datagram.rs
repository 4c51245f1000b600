//! The guest's UDP datagrams and pings, and the ICMP messages that answer them.

use std::net::{Ipv4Addr, SocketAddrV4};

use smoltcp::wire::{
    Icmpv4DstUnreachable, Icmpv4Message, Icmpv4Packet, IpProtocol, Ipv4Packet, UDP_HEADER_LEN,
    UdpPacket,
};

use crate::{
    addresses::{GATEWAY, is_unicast},
    output::{MAX_PAYLOAD, Output},
};

const ICMP_HEADER: usize = 8;
/// How much of a packet an error repeats, so that the error has at most 576 bytes.
const MAX_QUOTE: usize = 548;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DatagramKind {
    Udp,
    /// An echo request of ICMP.
    Ping,
}

/// A datagram from the guest.
#[derive(Debug)]
pub struct Datagram {
    pub kind: DatagramKind,
    /// The port of a ping is its identifier.
    pub source: SocketAddrV4,
    /// The port of a ping is 0.
    pub destination: SocketAddrV4,
    /// The IP packet, up to the end of the payload.
    packet: Vec<u8>,
    payload_at: usize,
}

impl Datagram {
    pub(crate) fn parse_udp(packet: &Ipv4Packet<&[u8]>) -> Option<Self> {
        let udp = UdpPacket::new_checked(packet.payload())
            .ok()
            .filter(|udp| udp.dst_port() != 0)?;
        let payload_at = usize::from(packet.header_len()) + UDP_HEADER_LEN;

        Some(Self {
            kind: DatagramKind::Udp,
            source: SocketAddrV4::new(packet.src_addr(), udp.src_port()),
            destination: SocketAddrV4::new(packet.dst_addr(), udp.dst_port()),
            packet: packet.as_ref()[..payload_at + udp.payload().len()].to_vec(),
            payload_at,
        })
    }

    pub(crate) fn parse_ping(packet: &Ipv4Packet<&[u8]>) -> Option<Self> {
        let icmp = Icmpv4Packet::new_checked(packet.payload())
            .ok()
            .filter(|icmp| icmp.msg_type() == Icmpv4Message::EchoRequest)?;

        Some(Self {
            kind: DatagramKind::Ping,
            source: SocketAddrV4::new(packet.src_addr(), icmp.echo_ident()),
            destination: SocketAddrV4::new(packet.dst_addr(), 0),
            packet: packet.as_ref()[..packet.total_len().into()].to_vec(),
            payload_at: packet.header_len().into(),
        })
    }

    /// The data of a UDP datagram, or the whole ICMP message of a ping.
    pub fn payload(&self) -> &[u8] {
        &self.packet[self.payload_at..]
    }

    /// Tells the guest that the destination is unreachable.
    pub(crate) fn reject(&self, output: &mut Output) {
        let reason = match self.kind {
            DatagramKind::Udp => Icmpv4DstUnreachable::PortUnreachable,
            DatagramKind::Ping => Icmpv4DstUnreachable::HostUnreachable,
        };
        self.report(Icmpv4Message::DstUnreachable, reason.into(), output);
    }

    /// Tells the guest that the datagram's hop limit ends at the gateway.
    pub(crate) fn expire(&self, output: &mut Output) {
        self.report(Icmpv4Message::TimeExceeded, 0, output);
    }

    fn report(&self, kind: Icmpv4Message, code: u8, output: &mut Output) {
        if !is_unicast(*self.destination.ip()) {
            return;
        }

        let quote = &self.packet[..self.packet.len().min(MAX_QUOTE)];
        let mut error = Icmpv4Packet::new_unchecked([&[0; ICMP_HEADER], quote].concat());
        error.set_msg_type(kind);
        error.set_msg_code(code);
        error.fill_checksum();

        let error = error.into_inner();
        output.ip(GATEWAY, *self.source.ip(), IpProtocol::Icmp, &error);
    }
}

/// Sends an echo reply with the sequence number and the data of `message`. The port of `to` is the identifier.
pub(crate) fn answer_ping(from: Ipv4Addr, to: SocketAddrV4, message: &[u8], output: &mut Output) {
    if !(ICMP_HEADER..=MAX_PAYLOAD).contains(&message.len()) {
        return;
    }

    let mut reply = Icmpv4Packet::new_unchecked(message.to_vec());
    reply.set_msg_type(Icmpv4Message::EchoReply);
    reply.set_echo_ident(to.port());
    reply.fill_checksum();
    output.ip(from, *to.ip(), IpProtocol::Icmp, &reply.into_inner());
}
