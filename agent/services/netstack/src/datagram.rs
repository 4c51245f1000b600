//! The guest's UDP datagrams and pings, and the ICMP messages that answer them.

use std::net::{Ipv4Addr, SocketAddrV4};

use smoltcp::wire::{
    Icmpv4Message, Icmpv4Packet, IpProtocol, Ipv4Packet, UDP_HEADER_LEN, UdpPacket,
};

use crate::{
    icmp::IcmpReport,
    output::{MAX_PAYLOAD, Output, new_packet},
};

const ICMP_HEADER: usize = 8;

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
        let report = match self.kind {
            DatagramKind::Udp => IcmpReport::PORT_UNREACHABLE,
            DatagramKind::Ping => IcmpReport::HOST_UNREACHABLE,
        };
        report.send(&self.packet, output);
    }
}

/// Rebuilds the IP packet of a datagram that the guest has sent, well enough for an error to quote it.
pub(crate) fn rebuild(
    kind: DatagramKind,
    from: SocketAddrV4,
    to: SocketAddrV4,
    payload: &[u8],
) -> Vec<u8> {
    if kind == DatagramKind::Udp {
        let length = (UDP_HEADER_LEN + payload.len()) as u16;
        let header = [from.port(), to.port(), length, 0].map(u16::to_be_bytes);
        let message = [header.as_flattened(), payload].concat();
        return new_packet(*from.ip(), *to.ip(), IpProtocol::Udp, &message);
    }

    let mut message = payload.to_vec();
    if let Ok(mut ping) = Icmpv4Packet::new_checked(&mut message) {
        ping.set_echo_ident(from.port());
        ping.fill_checksum();
    }
    new_packet(*from.ip(), *to.ip(), IpProtocol::Icmp, &message)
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
