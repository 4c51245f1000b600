//! A stack with the test at the other end of its link.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    task::Waker,
    time::Duration,
};

use smoltcp::wire::{EthernetAddress, EthernetProtocol, IpProtocol};

use crate::{Event, Settings, Stack, addresses::GUEST, input::split_frame, output::Output};

pub const MAC: EthernetAddress = EthernetAddress([0x52, 0x54, 0, 0x12, 0x34, 0x56]);
pub const CLIENT: SocketAddrV4 = SocketAddrV4::new(GUEST, 40_000);
pub const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 7), 7);
pub const MAX_CONNECTIONS: usize = 8;

pub type Frame = Vec<u8>;

pub struct Wire {
    pub stack: Stack,
    pub now: Duration,
}

impl Wire {
    pub fn new() -> Self {
        Self {
            stack: Stack::new(1),
            now: Duration::ZERO,
        }
    }

    /// Passes bytes of the link to the stack.
    pub fn feed(&self, bytes: &[u8]) -> (usize, Vec<Event>) {
        let settings = Settings {
            search: &["a.example".to_owned(), "b".to_owned()],
            max_connections: MAX_CONNECTIONS,
        };
        self.stack.receive(bytes, settings, self.now).unwrap()
    }

    pub fn send(&self, frames: &[Frame]) -> Vec<Event> {
        let events = frames.iter().flat_map(|frame| {
            let bytes = prefixed(frame);
            let (used, events) = self.feed(&bytes);
            assert_eq!(used, bytes.len());
            events
        });
        events.collect()
    }

    /// Returns all frames that the stack has for the guest. Takes them in pieces that end within frames.
    pub fn take(&self) -> Vec<Frame> {
        let mut bytes = Vec::new();
        let write = &mut |queued: &[u8]| {
            let piece = &queued[..queued.len().min(20_001)];
            bytes.extend_from_slice(piece);
            Ok(piece.len())
        };
        while self.stack.transmit(self.now, Waker::noop(), write).unwrap() > 0 {}
        frames(&bytes)
    }
}

pub fn prefixed(frame: &[u8]) -> Vec<u8> {
    [&(frame.len() as u32).to_be_bytes(), frame].concat()
}

fn frames(mut bytes: &[u8]) -> Vec<Frame> {
    let mut frames = Vec::new();
    while let Some((frame, rest)) = split_frame(bytes).unwrap() {
        frames.push(frame.to_vec());
        bytes = rest;
    }
    assert!(bytes.is_empty());
    frames
}

/// Returns the frames that `build` makes, as if the guest had sent them.
pub fn from_guest(build: impl FnOnce(&mut Output)) -> Vec<Frame> {
    let mut output = Output::default();
    build(&mut output);

    let mut frames = frames(output.queued());
    for frame in &mut frames {
        frame[6..12].copy_from_slice(&MAC.0);
    }
    frames
}

pub fn ping(to: Ipv4Addr, data: &[u8]) -> Vec<Frame> {
    let message = [&[8, 0, 0, 0, 0x12, 0x34, 0, 1], data].concat();
    from_guest(|output| output.ip(GUEST, to, IpProtocol::Icmp, &message))
}

pub fn arp_request(mac: EthernetAddress, target: Ipv4Addr) -> Vec<Frame> {
    let header = [0, 1, 8, 0, 6, 4, 0, 1];
    let message = [
        &header[..],
        &mac.0,
        &GUEST.octets(),
        &[0; 6],
        &target.octets(),
    ]
    .concat();
    from_guest(|output| {
        let room = output.frame(
            EthernetAddress::BROADCAST,
            EthernetProtocol::Arp,
            message.len(),
        );
        room.copy_from_slice(&message);
    })
}
