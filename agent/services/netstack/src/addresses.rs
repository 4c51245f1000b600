//! The addresses of a guest's network. They are those of QEMU's user-mode network, and must not change: guests in
//! snapshots have them in their leases and ARP caches.

use std::net::Ipv4Addr;

use smoltcp::wire::EthernetAddress;

/// The router and DHCP server.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
pub const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);
/// The first address that DHCP offers.
pub const GUEST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
pub const NETMASK: Ipv4Addr = Ipv4Addr::new(255, 255, 255, 0);

const SUBNET_BROADCAST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 255);

/// True for the addresses that the stack itself has.
pub(crate) fn is_own(address: Ipv4Addr) -> bool {
    address == GATEWAY || address == NAME_SERVER
}

/// True for the addresses that the guest takes for neighbors, although the host's network may have them.
pub(crate) fn is_in_subnet(address: Ipv4Addr) -> bool {
    address & NETMASK == GATEWAY & NETMASK
}

/// True if an address can name one host.
pub(crate) fn is_unicast(address: Ipv4Addr) -> bool {
    !(address.is_unspecified()
        || address.is_multicast()
        || address.is_broadcast()
        || address == SUBNET_BROADCAST)
}

/// The hardware address of one of the stack's own addresses.
pub(crate) fn mac_of(own: Ipv4Addr) -> EthernetAddress {
    let [a, b, c, d] = own.octets();
    EthernetAddress([0x52, 0x55, a, b, c, d])
}
