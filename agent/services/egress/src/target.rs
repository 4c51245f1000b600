//! The address that a guest connects to, as the host and as the policy see it.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};

use domain::egress::{AddressClass, Destination, HOST, NAME_SERVER};

use crate::control::Protocol;

/// The guest's name server, which is the proxy itself.
pub const DNS: SocketAddrV4 = SocketAddrV4::new(NAME_SERVER, 53);

#[derive(Debug, Clone, Copy)]
pub struct Target {
    pub protocol: Protocol,
    /// Where the proxy connects.
    pub socket: SocketAddrV4,
    pub class: AddressClass,
}

impl Target {
    pub const DNS: Self = Self {
        protocol: Protocol::Dns,
        socket: DNS,
        class: AddressClass::Private,
    };

    pub fn new(protocol: Protocol, mut socket: SocketAddrV4) -> Self {
        let class = match AddressClass::of(*socket.ip()) {
            // Firewalls in front of the host do not protect its services from its own connections.
            AddressClass::Public if is_own(socket) => AddressClass::Private,
            class => class,
        };
        if class == AddressClass::Loopback && !socket.ip().is_loopback() {
            socket.set_ip(Ipv4Addr::LOCALHOST);
        }
        if protocol == Protocol::Ping {
            socket.set_port(0);
        }
        Self {
            protocol,
            socket,
            class,
        }
    }

    /// The address as rules and the journal write it. All loopback addresses are one, so that a deny rule covers them.
    pub fn address(&self) -> Ipv4Addr {
        match self.class {
            AddressClass::Loopback => HOST,
            _ => *self.socket.ip(),
        }
    }

    pub fn named<'a>(&self, name: Option<&'a str>) -> Destination<'a> {
        Destination {
            address: self.address(),
            class: self.class,
            port: self.socket.port(),
            name,
        }
    }

    /// True for the ports on which one address commonly serves many hosts. A name opens them only for a client that
    /// states the name.
    pub fn is_web(&self) -> bool {
        matches!(self.socket.port(), 80 | 443)
    }
}

/// True if the host has this address: the kernel then chooses it as the source, too. Also true if that cannot be asked.
fn is_own(address: SocketAddrV4) -> bool {
    let Ok(probe) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)) else {
        return true;
    };
    let source = probe.connect(address).and_then(|()| probe.local_addr());
    source.is_ok_and(|source| source.ip() == IpAddr::V4(*address.ip()))
        // A secondary address has the primary one as its source.
        || (!binds_anything() && UdpSocket::bind((*address.ip(), 0)).is_ok())
}

fn binds_anything() -> bool {
    static IS_SET: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        std::fs::read("/proc/sys/net/ipv4/ip_nonlocal_bind")
            .is_ok_and(|value| value.starts_with(b"1"))
    });
    *IS_SET
}
