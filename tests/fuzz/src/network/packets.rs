//! Builds the frames of a guest, with their lengths, and checks those that it gets.

use std::{collections::BTreeMap, net::Ipv4Addr};

use netstack::addresses::GUEST;
use smoltcp::{
    phy::ChecksumCapabilities,
    wire::{
        ArpPacket, EthernetFrame, EthernetProtocol, Icmpv4Packet, IpProtocol, Ipv4Packet,
        TcpControl, TcpPacket, TcpRepr, TcpSeqNumber, UdpPacket,
    },
};

/// The numbers of the guest's next segment.
#[derive(Clone, Copy, Default)]
pub struct Numbers {
    pub sequence: TcpSeqNumber,
    pub acknowledgment: TcpSeqNumber,
}

pub struct Segment<'a> {
    pub port: u16,
    pub control: TcpControl,
    pub numbers: Numbers,
    pub window: u16,
    /// Chooses the options.
    pub options: u8,
    pub payload: &'a [u8],
}

impl Segment<'_> {
    pub fn frame(&self) -> Vec<u8> {
        let is_syn = self.control == TcpControl::Syn;
        let segment = TcpRepr {
            src_port: self.port,
            dst_port: 7,
            control: self.control,
            seq_number: self.numbers.sequence,
            ack_number: (!is_syn).then_some(self.numbers.acknowledgment),
            window_len: self.window,
            window_scale: (self.options & 1 != 0).then_some(self.options >> 4),
            max_seg_size: Some([1460, 0, 1, u16::MAX][usize::from(self.options >> 2 & 3)]),
            sack_permitted: self.options & 2 != 0,
            sack_ranges: [None; 3],
            timestamp: None,
            payload: self.payload,
        };

        let mut bytes = vec![0; segment.buffer_len()];
        let address = GUEST.into();
        let mut packet = TcpPacket::new_unchecked(&mut bytes);
        segment.emit(
            &mut packet,
            &address,
            &address,
            &ChecksumCapabilities::ignored(),
        );
        ip(IpProtocol::Tcp.into(), 7, 0, 0, &bytes)
    }
}

pub fn prefixed(frame: &[u8]) -> Vec<u8> {
    [&(frame.len() as u32).to_be_bytes(), frame].concat()
}

/// Returns the frame of an IP packet to 10.0.2.`host`. `fragment` is the field with the flags and the offset.
pub fn ip(protocol: u8, host: u8, id: u8, fragment: u16, payload: &[u8]) -> Vec<u8> {
    let parts = [
        &[0x52, 0x55, 10, 0, 2, 2, 2, 0, 0, 0, 0, 1, 8, 0, 0x45, 0][..],
        &(20 + payload.len() as u16).to_be_bytes(),
        &[0, id],
        &fragment.to_be_bytes(),
        &[64, protocol, 0, 0],
        &GUEST.octets(),
        &Ipv4Addr::new(10, 0, 2, host).octets(),
        payload,
    ];
    prefixed(&parts.concat())
}

/// Returns the frame of a request to the DHCP server.
pub fn dhcp(client: u8, options: &[u8]) -> Vec<u8> {
    let length = (8 + 240 + options.len()) as u16;
    let parts = [
        &[0, 68, 0, 67][..],
        &length.to_be_bytes(),
        &[0, 0, 1, 1, 6],
        &[0; 30],
        &[client],
        &[0; 202],
        &[99, 130, 83, 99],
        options,
    ];
    ip(IpProtocol::Udp.into(), 2, 0, 0, &parts.concat())
}

/// Checks the whole frames at the start of `bytes`, and notes the numbers of their segments. Returns their length.
pub fn check_frames(bytes: &[u8], numbers: &mut BTreeMap<u16, Numbers>) -> usize {
    let mut rest = bytes;
    while let Some((length, after)) = rest.split_first_chunk() {
        let length = u32::from_be_bytes(*length) as usize;
        assert!((60..=16_437).contains(&length), "a frame of {length} bytes");
        let Some((frame, after)) = after.split_at_checked(length) else {
            break;
        };

        assert_eq!(is_valid(frame, numbers), Ok(true), "{frame:02x?}");
        rest = after;
    }
    bytes.len() - rest.len()
}

fn is_valid(frame: &[u8], numbers: &mut BTreeMap<u16, Numbers>) -> smoltcp::wire::Result<bool> {
    let frame = EthernetFrame::new_checked(frame)?;
    if frame.ethertype() == EthernetProtocol::Arp {
        return ArpPacket::new_checked(frame.payload()).map(|_| true);
    }

    let packet = Ipv4Packet::new_checked(frame.payload())?;
    assert!(packet.total_len() <= 1500 || packet.next_header() == IpProtocol::Tcp);
    let from = packet.src_addr().into();
    let to = packet.dst_addr().into();
    let is_payload_valid = match packet.next_header() {
        _ if packet.more_frags() || packet.frag_offset() != 0 => true,
        IpProtocol::Icmp => Icmpv4Packet::new_checked(packet.payload())?.verify_checksum(),
        IpProtocol::Udp => UdpPacket::new_checked(packet.payload())?.verify_checksum(&from, &to),
        IpProtocol::Tcp => {
            let segment = TcpPacket::new_checked(packet.payload())?;
            let expected = Numbers {
                sequence: segment.ack_number(),
                acknowledgment: segment.seq_number() + segment.segment_len(),
            };
            numbers.insert(segment.dst_port(), expected);
            segment.verify_checksum(&from, &to)
        }
        _ => false,
    };
    Ok(packet.verify_checksum() && is_payload_valid)
}
