//! Classes of IPv4 addresses. A policy's scope opens whole classes.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

/// The address at which a guest reaches the loopback interface of its host.
pub const HOST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
/// The address of a guest's name server.
pub const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);

/// Where an address leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressClass {
    /// The internet.
    Public,
    /// Networks around the host, and the host's own addresses in them.
    Private,
    /// The host's loopback interface.
    Loopback,
    /// Where clouds serve a host's credentials: 169.254.0.0/16, and a few other addresses.
    Metadata,
}

const fn block([a, b, c, d]: [u8; 4], prefix: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), prefix)
}

/// Azure's service for the agents in its hosts.
const AZURE: Ipv4Addr = Ipv4Addr::new(168, 63, 129, 16);

/// Metadata services that are not link-local. [`BLOCKS`] counts them as private: it decides which rules a limit accepts,
/// and stored logs must replay with the same results.
const METADATA: [Ipv4Addr; 4] = [
    AZURE,
    // Alibaba Cloud.
    Ipv4Addr::new(100, 100, 100, 200),
    // Volcengine and BytePlus.
    Ipv4Addr::new(100, 96, 0, 96),
    // Oracle's older cloud.
    Ipv4Addr::new(192, 0, 0, 192),
];

/// The blocks that are not public. The first match counts.
const BLOCKS: [(Ipv4Net, AddressClass); 12] = [
    (block(HOST.octets(), 32), AddressClass::Loopback),
    (block([0, 0, 0, 0], 8), AddressClass::Loopback),
    (block([127, 0, 0, 0], 8), AddressClass::Loopback),
    (block([169, 254, 0, 0], 16), AddressClass::Metadata),
    (block([10, 0, 0, 0], 8), AddressClass::Private),
    (block([100, 64, 0, 0], 10), AddressClass::Private),
    (block(AZURE.octets(), 32), AddressClass::Private),
    (block([172, 16, 0, 0], 12), AddressClass::Private),
    (block([192, 0, 0, 0], 24), AddressClass::Private),
    (block([192, 168, 0, 0], 16), AddressClass::Private),
    (block([198, 18, 0, 0], 15), AddressClass::Private),
    // Multicast, reserved addresses and broadcast.
    (block([224, 0, 0, 0], 3), AddressClass::Private),
];

impl AddressClass {
    /// The class of an address. Only a host can tell that a public address is its own, and therefore private.
    pub fn of(address: Ipv4Addr) -> Self {
        if METADATA.contains(&address) {
            return Self::Metadata;
        }
        Self::of_range(address.into())
    }

    /// The class of the block that contains the whole range. `Public` if there is none.
    pub(super) fn of_range(range: Ipv4Net) -> Self {
        let found = BLOCKS.iter().find(|(block, _)| block.contains(&range));
        found.map_or(Self::Public, |(_, class)| *class)
    }
}
