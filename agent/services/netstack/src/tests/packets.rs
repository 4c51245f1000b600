//! ARP, DHCP, ICMP, UDP and fragments.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use proptest::prelude::*;
use smoltcp::wire::{DhcpPacket, EthernetAddress, Icmpv4Packet, Ipv4Packet, UdpPacket};

use super::wire::{CLIENT, Frame, MAC, SERVER, Wire, arp_request, from_guest, ping, prefixed};
use crate::{
    Datagram, DatagramKind, Event, Settings,
    addresses::{GATEWAY, GUEST, NAME_SERVER},
};

/// Joins the fragments of one packet, and returns its source and its payload.
fn reassemble(frames: &[Frame]) -> (Ipv4Addr, Vec<u8>) {
    let mut payload = Vec::new();
    for (index, frame) in frames.iter().enumerate() {
        let packet = Ipv4Packet::new_checked(&frame[14..]).unwrap();
        assert!(packet.verify_checksum() && frame.len() <= 1514);
        assert_eq!(usize::from(packet.frag_offset()), payload.len());
        assert_eq!(packet.more_frags(), index + 1 < frames.len());
        payload.extend_from_slice(packet.payload());
    }
    (
        Ipv4Packet::new_unchecked(&frames[0][14..]).src_addr(),
        payload,
    )
}

fn only_datagram(mut events: Vec<Event>) -> Datagram {
    match (events.pop(), events.len()) {
        (Some(Event::Datagram(datagram)), 0) => datagram,
        other => panic!("{other:?}"),
    }
}

/// The addresses are literals, because guests in snapshots have them in their caches.
#[test]
fn arp_answers_for_the_gateway_and_the_name_server() {
    let wire = Wire::new();
    for host in [2, 3] {
        wire.send(&arp_request(MAC, Ipv4Addr::new(10, 0, 2, host)));
        let reply = wire.take().remove(0);
        assert_eq!(reply[..6], MAC.0);
        assert_eq!(
            reply[20..32],
            [0, 2, 0x52, 0x55, 10, 0, 2, host, 10, 0, 2, host]
        );
    }

    // An answer for the guest's own address would look like a conflict.
    for other in [GUEST, *SERVER.ip()] {
        wire.send(&arp_request(MAC, other));
        assert!(wire.take().is_empty());
    }
}

#[test]
fn the_gateway_stands_in_for_addresses_that_the_guest_neither_uses_nor_probes() {
    let wire = Wire::new();
    let other = Ipv4Addr::new(10, 0, 2, 50);
    let mut request = arp_request(MAC, other);
    wire.send(&request);
    assert_eq!(
        wire.take()[0][22..32],
        [0x52, 0x55, 10, 0, 2, 2, 10, 0, 2, 50]
    );

    // A container on a bridge probes the address and announces it. Then the guest asks for it.
    for sender in [Ipv4Addr::UNSPECIFIED, other, GUEST] {
        request[0][28..32].copy_from_slice(&sender.octets());
        wire.send(&request);
        assert!(wire.take().is_empty(), "{sender}");
    }
}

#[test]
fn packets_follow_a_guest_to_its_new_hardware_address() {
    let wire = Wire::new();
    let new = EthernetAddress([2, 0, 0, 0, 0, 9]);
    wire.send(&from_guest(|output| output.udp(CLIENT, SERVER, b"x")));
    wire.send(&arp_request(new, GUEST));

    wire.stack.send_udp(SERVER, CLIENT, b"y");
    assert_eq!(wire.take()[0][..6], new.0);
}

/// Sends a message of DHCP, and returns the reply.
fn dhcp(wire: &Wire, client: u8, options: &[u8]) -> DhcpPacket<Vec<u8>> {
    let mut message = vec![0; 236];
    message[..3].copy_from_slice(&[1, 1, 6]);
    message[33] = client;
    message.extend([&[99, 130, 83, 99], options, &[255]].concat());

    let from = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 68);
    let to = SocketAddrV4::new(Ipv4Addr::BROADCAST, 67);
    assert!(
        wire.send(&from_guest(|output| output.udp(from, to, &message)))
            .is_empty()
    );
    DhcpPacket::new_checked(reassemble(&wire.take()).1[8..].to_vec()).unwrap()
}

fn option(reply: &DhcpPacket<Vec<u8>>, code: u8) -> Vec<u8> {
    let found = reply.options().find(|option| option.kind == code);
    found.unwrap().data.to_vec()
}

#[test]
fn dhcp_gives_each_client_an_address_and_the_search_domains() {
    let wire = Wire::new();
    let offer = dhcp(&wire, 1, &[53, 1, 1]);
    assert_eq!(offer.your_ip(), Ipv4Addr::new(10, 0, 2, 15));
    assert_eq!(option(&offer, 53), [2]);
    assert_eq!(option(&offer, 1), [255, 255, 255, 0]);
    assert_eq!(option(&offer, 3), [10, 0, 2, 2]);
    assert_eq!(option(&offer, 6), [10, 0, 2, 3]);
    assert_eq!(option(&offer, 119), b"\x01a\x07example\0\x01b\0");
    assert_eq!(dhcp(&wire, 2, &[53, 1, 1]).your_ip().octets()[3], 16);

    // A fork renews a lease that this stack has not given.
    for (client, host, answer) in [(1, 15, 5), (3, 20, 5), (3, 15, 6), (3, 200, 6)] {
        let reply = dhcp(&wire, client, &[53, 1, 3, 50, 4, 10, 0, 2, host]);
        assert_eq!(option(&reply, 53), [answer], "{client} asks for {host}");
    }
}

#[test]
fn own_addresses_answer_pings_of_any_size_and_others_are_asked() {
    let wire = Wire::new();
    for (own, length) in [(GATEWAY, 0), (NAME_SERVER, 65_507)] {
        assert!(wire.send(&ping(own, &vec![7; length])).is_empty());
        let (from, reply) = reassemble(&wire.take());
        assert_eq!((from, reply[0], reply.len()), (own, 0, 8 + length));
        assert!(Icmpv4Packet::new_unchecked(&reply).verify_checksum());
    }

    // The host's kernel replaces the identifier.
    let request = only_datagram(wire.send(&ping(*SERVER.ip(), b"oink")));
    assert_eq!(request.kind, DatagramKind::Ping);
    wire.stack
        .send_echo_reply(*SERVER.ip(), request.source, b"\0\0\0\0\x99\x99\0\x01oink");
    assert_eq!(reassemble(&wire.take()).1[4..], *b"\x12\x34\0\x01oink");
}

#[test]
fn a_rejected_datagram_is_quoted_in_the_error() {
    let wire = Wire::new();
    let udp = from_guest(|output| output.udp(CLIENT, SERVER, &[1; 1000]));
    for (frames, code) in [(udp, 3), (ping(*SERVER.ip(), &[1; 1000]), 1)] {
        wire.stack.reject(&only_datagram(wire.send(&frames)));

        let (from, error) = reassemble(&wire.take());
        assert_eq!((from, error[0], error[1]), (GATEWAY, 3, code));
        assert_eq!(error[8..], frames[0][14..][..548]);
        assert!(Icmpv4Packet::new_unchecked(&error).verify_checksum());
    }
}

#[test]
fn incomplete_packets_expire() {
    let mut wire = Wire::new();
    let frames = from_guest(|output| output.udp(CLIENT, SERVER, &[1; 2000]));
    wire.send(&frames[..1]);

    wire.now = wire.stack.deadline().unwrap();
    wire.take();
    assert_eq!(wire.stack.deadline(), None);
    assert!(wire.send(&frames[1..]).is_empty());
}

#[test]
fn a_guest_that_takes_no_answers_is_not_read_and_loses_none() {
    let wire = Wire::new();
    let request = prefixed(&ping(GATEWAY, &[0; 1000])[0]);
    let flood = request.repeat(1000);

    let (used, _) = wire.feed(&flood);
    assert!(wire.stack.is_blocked() && used < 300 << 10);
    assert_eq!(wire.feed(&flood[used..]).0, 0);

    assert_eq!(wire.take().len(), used / request.len());
    assert!(!wire.stack.is_blocked());
}

#[test]
fn a_length_that_no_frame_has_is_an_error() {
    let settings = Settings {
        search: &[],
        max_connections: 1,
    };
    let received = Wire::new()
        .stack
        .receive(&[0, 2, 0, 0], settings, Duration::ZERO);
    received.unwrap_err();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn datagrams_of_any_size_pass_in_both_directions(
        length in prop_oneof![0..4000_usize, 0..=65_507_usize, Just(65_507)],
        first in any::<prop::sample::Index>(),
        is_reversed: bool,
    ) {
        let wire = Wire::new();
        let payload: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
        let mut frames = from_guest(|output| output.udp(CLIENT, SERVER, &payload));
        let first = first.index(frames.len());
        frames.rotate_left(first);
        if is_reversed {
            frames.reverse();
        }

        let datagram = only_datagram(wire.send(&frames));
        prop_assert_eq!((datagram.source, datagram.destination), (CLIENT, SERVER));
        prop_assert_eq!(datagram.payload(), &payload);

        wire.stack.send_udp(SERVER, CLIENT, &payload);
        let (from, reply) = reassemble(&wire.take());
        let reply = UdpPacket::new_checked(&reply).unwrap();
        prop_assert!(reply.verify_checksum(&from.into(), &GUEST.into()));
        prop_assert_eq!(reply.payload(), &payload);
    }
}
