//! The state of one guest's network, and the way of a frame through it. Checksums from the guest are not verified,
//! because the link cannot damage a frame.

use std::{net::Ipv4Addr, task::Waker, time::Duration};

use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, DHCP_SERVER_PORT, EthernetAddress, EthernetFrame,
    EthernetProtocol, IpProtocol, Ipv4Packet,
};

use crate::{
    addresses::{GATEWAY, GUEST, is_in_subnet, is_own, is_unicast, mac_of},
    datagram::{Datagram, answer_ping},
    dhcp::Leases,
    fragments::Fragments,
    icmp::IcmpReport,
    output::Output,
    tcp::{ConnectionId, Connections, Ends},
};

/// What can change while a guest runs.
#[derive(Debug, Clone, Copy)]
pub struct Settings<'a> {
    /// The search domains for DHCP. Each must be a valid host name.
    pub search: &'a [String],
    /// Maximum number of TCP connections in any state. Further ones are refused without an event.
    pub max_connections: usize,
}

/// What a frame asks of the world outside.
pub enum Request {
    Connection(ConnectionId, Ends),
    Datagram(Datagram),
}

pub struct Network {
    pub output: Output,
    pub connections: Connections,
    pub fragments: Fragments,
    leases: Leases,
    /// The task that writes to the link, while it waits for frames.
    pub transmitter: Option<Waker>,
}

impl Network {
    pub fn new(seed: u64) -> Self {
        Self {
            output: Output::default(),
            connections: Connections::new(seed),
            fragments: Fragments::default(),
            leases: Leases::default(),
            transmitter: None,
        }
    }

    pub fn wake_transmitter(&mut self) {
        if let Some(transmitter) = self.transmitter.take() {
            transmitter.wake();
        }
    }

    /// Handles a frame from the guest. Drops frames that are malformed, or of other protocols than ARP and IPv4.
    pub fn receive(
        &mut self,
        frame: &[u8],
        settings: Settings<'_>,
        now: Duration,
    ) -> Option<Request> {
        let frame = EthernetFrame::new_checked(frame).ok()?;
        match frame.ethertype() {
            EthernetProtocol::Arp => {
                self.receive_arp(frame.payload());
                None
            }
            EthernetProtocol::Ipv4 => {
                self.receive_ip(frame.src_addr(), frame.payload(), settings, now)
            }
            _ => None,
        }
    }

    fn receive_arp(&mut self, message: &[u8]) {
        let Ok(ArpRepr::EthernetIpv4 {
            operation,
            source_hardware_addr: guest_mac,
            source_protocol_addr: guest,
            target_protocol_addr: target,
            ..
        }) = ArpPacket::new_checked(message).and_then(|packet| ArpRepr::parse(&packet))
        else {
            return;
        };

        self.learn(guest, guest_mac);
        if operation != ArpOperation::Request || !self.answers_arp(guest, target) {
            return;
        }

        let reply = ArpRepr::EthernetIpv4 {
            operation: ArpOperation::Reply,
            source_hardware_addr: mac_of(if is_own(target) { target } else { GATEWAY }),
            source_protocol_addr: target,
            target_hardware_addr: guest_mac,
            target_protocol_addr: guest,
        };
        let room = self
            .output
            .frame(guest_mac, EthernetProtocol::Arp, reply.buffer_len());
        reply.emit(&mut ArpPacket::new_unchecked(room));
    }

    /// The gateway stands in for the addresses of the subnet that the guest does not use (proxy ARP). A request without a
    /// sender probes for a conflict (RFC 5227), and must find none.
    fn answers_arp(&self, sender: Ipv4Addr, target: Ipv4Addr) -> bool {
        let is_in_guest = target == GUEST || self.output.neighbors.contains(target);
        is_own(target) || (is_in_subnet(target) && !is_in_guest && !sender.is_unspecified())
    }

    fn learn(&mut self, address: Ipv4Addr, mac: EthernetAddress) {
        if is_unicast(address) && mac.is_unicast() {
            self.output.neighbors.learn(address, mac);
        }
    }

    fn receive_ip(
        &mut self,
        sender: EthernetAddress,
        packet: &[u8],
        settings: Settings<'_>,
        now: Duration,
    ) -> Option<Request> {
        let packet = Ipv4Packet::new_checked(packet)
            .ok()
            .filter(|packet| packet.version() == 4)?;
        self.learn(packet.src_addr(), sender);

        if packet.more_frags() || packet.frag_offset() != 0 {
            let whole = self.fragments.add(&packet, now)?;
            return self.route(&Ipv4Packet::new_unchecked(&whole), settings, now);
        }
        self.route(&packet, settings, now)
    }

    fn route(
        &mut self,
        packet: &Ipv4Packet<&[u8]>,
        settings: Settings<'_>,
        now: Duration,
    ) -> Option<Request> {
        let is_between_hosts = is_unicast(packet.src_addr()) && is_unicast(packet.dst_addr());
        match packet.next_header() {
            IpProtocol::Tcp if is_between_hosts => self
                .connections
                .receive(packet, settings.max_connections, now, &mut self.output)
                .map(|(id, ends)| Request::Connection(id, ends)),
            IpProtocol::Icmp if is_between_hosts => self.receive_ping(packet),
            IpProtocol::Udp => self.receive_udp(packet, settings.search),
            _ => None,
        }
    }

    fn receive_ping(&mut self, packet: &Ipv4Packet<&[u8]>) -> Option<Request> {
        let ping = Datagram::parse_ping(packet)?;
        let destination = packet.dst_addr();
        if is_own(destination) {
            answer_ping(destination, ping.source, ping.payload(), &mut self.output);
            return None;
        }
        Some(Request::Datagram(ping))
    }

    fn receive_udp(&mut self, packet: &Ipv4Packet<&[u8]>, search: &[String]) -> Option<Request> {
        let datagram = Datagram::parse_udp(packet)?;
        let destination = packet.dst_addr();
        if datagram.destination.port() == DHCP_SERVER_PORT
            && (destination == GATEWAY || destination.is_broadcast())
        {
            self.leases
                .serve(datagram.payload(), search, &mut self.output);
            return None;
        }

        // Broadcasts stay in the guest's network, which has no other members.
        let is_routed = is_unicast(destination) || destination.is_multicast();
        if !is_routed || !is_unicast(packet.src_addr()) {
            return None;
        }
        if packet.hop_limit() <= 1 && !is_own(destination) {
            IcmpReport::TIME_EXCEEDED.send(packet.as_ref(), &mut self.output);
            return None;
        }
        Some(Request::Datagram(datagram))
    }
}
