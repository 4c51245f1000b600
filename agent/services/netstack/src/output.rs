//! Builds the frames for the guest, and queues them until QEMU has room.

use std::net::{Ipv4Addr, SocketAddrV4};

use smoltcp::{
    phy::ChecksumCapabilities,
    wire::{
        ETHERNET_HEADER_LEN, EthernetAddress, EthernetFrame, EthernetProtocol, IPV4_HEADER_LEN,
        IpProtocol, Ipv4Packet, Ipv4Repr, UDP_HEADER_LEN, UdpPacket,
    },
};

use crate::{
    addresses::{GATEWAY, mac_of},
    neighbors::Neighbors,
};

/// Maximum length of an IP packet for the guest, except in TCP, where the guest can ask for longer ones.
const MTU: usize = 1500;
/// Maximum length of the payload of an IP packet before its fragmentation.
pub const MAX_PAYLOAD: usize = u16::MAX as usize - IPV4_HEADER_LEN;
/// Ethernet pads shorter frames.
const MIN_FRAME: usize = 60;
const HOP_LIMIT: u8 = 64;

// Lengths of the queue at which its sources stop. Each is above the one before by more than that source adds in one step,
// so that downloads cannot crowd out datagrams, and neither can keep the guest's frames from being read.
const SEGMENTS_UNTIL: usize = 60 << 10;
const DATAGRAMS_UNTIL: usize = 192 << 10;
const ANSWERS_UNTIL: usize = 272 << 10;

#[derive(Debug, Default)]
pub struct Output {
    pub neighbors: Neighbors,
    /// Frames with their lengths. The first may have been written in part.
    queue: Vec<u8>,
    /// The identification of the last IP packet.
    packet_id: u16,
}

impl Output {
    pub fn queued(&self) -> &[u8] {
        &self.queue
    }

    /// Removes bytes that QEMU has taken. An empty queue holds no memory.
    pub fn consume(&mut self, count: usize) {
        self.queue = self.queue[count..].to_vec();
    }

    pub fn has_room_for_segments(&self) -> bool {
        self.queue.len() < SEGMENTS_UNTIL
    }

    pub fn has_room_for_datagrams(&self) -> bool {
        self.queue.len() < DATAGRAMS_UNTIL
    }

    /// True if another frame of the guest may be handled, whose answer cannot wait.
    pub fn has_room_for_answers(&self) -> bool {
        self.queue.len() < ANSWERS_UNTIL
    }

    /// Appends a frame, and returns its payload of `length` zeros.
    pub fn frame(
        &mut self,
        to: EthernetAddress,
        protocol: EthernetProtocol,
        length: usize,
    ) -> &mut [u8] {
        let padded = (ETHERNET_HEADER_LEN + length).max(MIN_FRAME);
        self.queue.extend_from_slice(&(padded as u32).to_be_bytes());
        let start = self.queue.len();
        self.queue.resize(start + padded, 0);

        let mut frame = EthernetFrame::new_unchecked(&mut self.queue[start..]);
        frame.set_dst_addr(to);
        frame.set_src_addr(mac_of(GATEWAY));
        frame.set_ethertype(protocol);
        &mut frame.into_inner()[ETHERNET_HEADER_LEN..][..length]
    }

    /// Appends a frame, and returns the room for its IP packet.
    pub fn packet(&mut self, to: Ipv4Addr, length: usize) -> &mut [u8] {
        self.frame(self.neighbors.mac_of(to), EthernetProtocol::Ipv4, length)
    }

    /// Appends an IP packet, in fragments if necessary. `payload` has at most [`MAX_PAYLOAD`] bytes.
    pub fn ip(&mut self, from: Ipv4Addr, to: Ipv4Addr, protocol: IpProtocol, payload: &[u8]) {
        const FRAGMENT: usize = MTU - IPV4_HEADER_LEN;

        self.packet_id = self.packet_id.wrapping_add(1);
        let id = self.packet_id;

        for (index, piece) in payload.chunks(FRAGMENT).enumerate() {
            let offset = index * FRAGMENT;
            let room = self.packet(to, IPV4_HEADER_LEN + piece.len());
            let mut packet = write_packet(room, from, to, protocol, piece);

            packet.set_ident(id);
            packet.set_dont_frag(false);
            packet.set_more_frags(offset + piece.len() < payload.len());
            packet.set_frag_offset(offset as u16);
            packet.fill_checksum();
        }
    }

    /// Appends a UDP datagram, unless it is too long for IP.
    pub fn udp(&mut self, from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) {
        let length = UDP_HEADER_LEN + payload.len();
        if length > MAX_PAYLOAD {
            return;
        }

        let mut datagram = UdpPacket::new_unchecked([&[0; UDP_HEADER_LEN], payload].concat());
        datagram.set_src_port(from.port());
        datagram.set_dst_port(to.port());
        datagram.set_len(length as u16);
        datagram.fill_checksum(&(*from.ip()).into(), &(*to.ip()).into());

        let datagram = datagram.into_inner();
        self.ip(*from.ip(), *to.ip(), IpProtocol::Udp, &datagram);
    }
}

pub fn new_packet(from: Ipv4Addr, to: Ipv4Addr, protocol: IpProtocol, payload: &[u8]) -> Vec<u8> {
    let mut packet = vec![0; IPV4_HEADER_LEN + payload.len()];
    write_packet(&mut packet, from, to, protocol, payload);
    packet
}

/// Writes an IP packet into `room`, which has exactly its length.
fn write_packet<'a>(
    room: &'a mut [u8],
    from: Ipv4Addr,
    to: Ipv4Addr,
    protocol: IpProtocol,
    payload: &[u8],
) -> Ipv4Packet<&'a mut [u8]> {
    let header = Ipv4Repr {
        src_addr: from,
        dst_addr: to,
        next_header: protocol,
        payload_len: payload.len(),
        hop_limit: HOP_LIMIT,
    };

    let mut packet = Ipv4Packet::new_unchecked(room);
    header.emit(&mut packet, &ChecksumCapabilities::default());
    packet.payload_mut().copy_from_slice(payload);
    packet
}
