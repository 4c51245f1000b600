//! Reassembles the IP packets that the guest has sent in fragments.

use std::{net::Ipv4Addr, time::Duration};

use smoltcp::{
    storage::Assembler,
    wire::{IpProtocol, Ipv4Packet},
};

use crate::output::{MAX_PAYLOAD, new_packet};

/// Maximum number of incomplete packets. A further one replaces the oldest.
const MAX_PACKETS: usize = 16;
/// How long an incomplete packet is kept.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What the fragments of one packet have in common.
#[derive(Debug, PartialEq, Eq)]
struct PacketKey {
    source: Ipv4Addr,
    destination: Ipv4Addr,
    protocol: IpProtocol,
    id: u16,
}

#[derive(Debug)]
struct Incomplete {
    key: PacketKey,
    payload: Vec<u8>,
    received: Assembler,
    /// The length of the payload, which only the last fragment tells.
    length: Option<usize>,
    expires_at: Duration,
}

/// The incomplete packets, oldest first.
#[derive(Debug, Default)]
pub struct Fragments(Vec<Incomplete>);

impl Fragments {
    /// Adds a fragment. Returns the whole IP packet if the fragment completes it.
    pub fn add(&mut self, fragment: &Ipv4Packet<&[u8]>, now: Duration) -> Option<Vec<u8>> {
        let start = usize::from(fragment.frag_offset());
        let end = start + fragment.payload().len();
        if end > MAX_PAYLOAD || start == end {
            return None;
        }

        let index = self.find_or_begin(fragment, now);
        let packet = &mut self.0[index];
        packet.received.add(start, end - start).ok()?;
        if packet.payload.len() < end {
            packet.payload.resize(end, 0);
        }
        packet.payload[start..end].copy_from_slice(fragment.payload());
        if !fragment.more_frags() {
            packet.length = Some(end);
        }

        if packet.length != Some(packet.received.peek_front()) {
            return None;
        }
        let Incomplete {
            key,
            payload,
            length,
            ..
        } = self.0.remove(index);
        let payload = &payload[..length?];

        let whole = new_packet(key.source, key.destination, key.protocol, payload);
        Some(whole)
    }

    fn find_or_begin(&mut self, fragment: &Ipv4Packet<&[u8]>, now: Duration) -> usize {
        let key = PacketKey {
            source: fragment.src_addr(),
            destination: fragment.dst_addr(),
            protocol: fragment.next_header(),
            id: fragment.ident(),
        };
        if let Some(index) = self.0.iter().position(|packet| packet.key == key) {
            return index;
        }

        if self.0.len() == MAX_PACKETS {
            self.0.remove(0);
        }
        self.0.push(Incomplete {
            key,
            payload: Vec::new(),
            received: Assembler::new(),
            length: None,
            expires_at: now + TIMEOUT,
        });
        self.0.len() - 1
    }

    pub fn expire(&mut self, now: Duration) {
        self.0.retain(|packet| packet.expires_at > now);
    }

    /// When the next packet expires.
    pub fn deadline(&self) -> Option<Duration> {
        self.0.first().map(|packet| packet.expires_at)
    }
}
