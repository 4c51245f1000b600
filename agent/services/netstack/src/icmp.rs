//! The ICMP errors that tell a guest why a packet has not arrived (RFC 792).

use std::io;

use smoltcp::wire::{Icmpv4Packet, IpProtocol, Ipv4Packet};

use crate::{
    addresses::{GATEWAY, is_unicast},
    output::Output,
};

/// How much of a packet an error repeats, so that the error has at most 576 bytes.
const MAX_QUOTE: usize = 548;

#[derive(Debug, Clone, Copy)]
pub struct IcmpReport {
    pub kind: u8,
    pub code: u8,
}

impl IcmpReport {
    pub(crate) const HOST_UNREACHABLE: Self = Self { kind: 3, code: 1 };
    pub(crate) const PORT_UNREACHABLE: Self = Self { kind: 3, code: 3 };
    const NETWORK_UNREACHABLE: Self = Self { kind: 3, code: 0 };
    pub(crate) const TIME_EXCEEDED: Self = Self { kind: 11, code: 0 };

    /// The report for an error of the host that says that there is no route.
    pub fn of_routing(error: io::ErrorKind) -> Option<Self> {
        match error {
            io::ErrorKind::NetworkUnreachable => Some(Self::NETWORK_UNREACHABLE),
            io::ErrorKind::HostUnreachable => Some(Self::HOST_UNREACHABLE),
            _ => None,
        }
    }

    /// Answers an IP packet from the guest.
    pub(crate) fn send(self, packet: &[u8], output: &mut Output) {
        let failed = Ipv4Packet::new_unchecked(packet);
        if !is_unicast(failed.dst_addr()) {
            return;
        }

        let quote = &packet[..packet.len().min(MAX_QUOTE)];
        let mut error = [&[self.kind, self.code, 0, 0, 0, 0, 0, 0], quote].concat();
        Icmpv4Packet::new_unchecked(&mut error).fill_checksum();
        output.ip(GATEWAY, failed.src_addr(), IpProtocol::Icmp, &error);
    }
}
