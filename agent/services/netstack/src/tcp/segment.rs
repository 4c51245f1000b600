//! The segments that are handled without a socket: a SYN that waits for its verdict, and resets.

use std::net::SocketAddrV4;

use smoltcp::{
    phy::ChecksumCapabilities,
    wire::{IpProtocol, TcpControl, TcpPacket, TcpRepr},
};

use crate::output::{Output, new_packet};

/// The addresses that identify a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ends {
    pub guest: SocketAddrV4,
    pub server: SocketAddrV4,
}

impl Ends {
    /// Returns the IP packet of a segment from the guest.
    pub(super) fn packet(self, segment: &TcpRepr<'_>) -> Vec<u8> {
        let segment = encode(self.guest, self.server, segment);
        let from = *self.guest.ip();
        new_packet(from, *self.server.ip(), IpProtocol::Tcp, &segment)
    }

    /// Answers a segment from the guest with a reset, unless it is one itself.
    pub(super) fn reset(self, segment: &TcpRepr<'_>, output: &mut Output) {
        if segment.control == TcpControl::Rst {
            return;
        }

        let end = segment.seq_number + segment.segment_len();
        let reset = TcpRepr {
            src_port: self.server.port(),
            dst_port: self.guest.port(),
            control: TcpControl::Rst,
            seq_number: segment.ack_number.unwrap_or_default(),
            ack_number: segment.ack_number.is_none().then_some(end),
            window_len: 0,
            window_scale: None,
            max_seg_size: None,
            sack_permitted: false,
            sack_ranges: [None; 3],
            timestamp: None,
            payload: &[],
        };

        let reset = encode(self.server, self.guest, &reset);
        output.ip(*self.server.ip(), *self.guest.ip(), IpProtocol::Tcp, &reset);
    }
}

fn encode(from: SocketAddrV4, to: SocketAddrV4, segment: &TcpRepr<'_>) -> Vec<u8> {
    let mut bytes = vec![0; segment.buffer_len()];
    segment.emit(
        &mut TcpPacket::new_unchecked(&mut bytes),
        &(*from.ip()).into(),
        &(*to.ip()).into(),
        &ChecksumCapabilities::default(),
    );
    bytes
}
