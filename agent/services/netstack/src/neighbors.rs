//! The hardware addresses of the guest. It can have several, for example for containers on a bridge, and can change them.

use std::{collections::BTreeMap, net::Ipv4Addr};

use smoltcp::wire::EthernetAddress;

const MAX_NEIGHBORS: usize = 256;

/// Learns from the guest's frames. The stack only ever answers, so it never has to ask for an address.
#[derive(Debug, Default)]
pub struct Neighbors {
    known: BTreeMap<Ipv4Addr, EthernetAddress>,
    /// The sender of the last frame.
    latest: Option<(Ipv4Addr, EthernetAddress)>,
}

impl Neighbors {
    pub fn learn(&mut self, address: Ipv4Addr, mac: EthernetAddress) {
        if self.latest == Some((address, mac)) {
            return;
        }

        if self.known.len() == MAX_NEIGHBORS && !self.known.contains_key(&address) {
            self.known.pop_last();
        }
        self.known.insert(address, mac);
        self.latest = Some((address, mac));
    }

    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.known.contains_key(&address)
    }

    /// Returns where to send packets for `address`. A guest with more addresses than are kept is usually a router, so
    /// the last sender stands in for a forgotten one.
    pub fn mac_of(&self, address: Ipv4Addr) -> EthernetAddress {
        match self.latest {
            Some((latest, mac)) if latest == address => mac,
            Some((_, mac)) if !address.is_broadcast() => *self.known.get(&address).unwrap_or(&mac),
            _ => EthernetAddress::BROADCAST,
        }
    }
}
