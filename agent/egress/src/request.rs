//! What a QEMU process sends to the proxy. `qemu/preload/egress.c` is the other side. Running processes keep their library
//! through upgrades, so this format can only be extended.
//!
//! A TCP connection is a stream socket. It begins with a header and [`PADDING`]. While the padding is unread, QEMU's socket
//! is not writable, which QEMU takes for a connection in progress. The proxy reads it to accept the connection, and closes
//! the socket to refuse it. Later, `shutdown` is an orderly end, and `close` before QEMU's own end is a reset.
//!
//! A UDP or ping socket is a packet socket. Each packet has a header, except for answers to pings.

use std::net::{Ipv4Addr, SocketAddrV4};

/// The sockets, relative to the data directory.
pub const STREAM_SOCKET: &str = "run/egress-stream.sock";
pub const PACKET_SOCKET: &str = "run/egress-packet.sock";

/// Length of a header: its kind, a zero, the port and the address.
pub const HEADER: usize = 8;
/// Bytes after the header of a TCP connection.
pub const PADDING: usize = 32 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Tcp = 1,
    Udp = 2,
    Ping = 3,
    /// From the proxy: a UDP packet was refused.
    Refused = 4,
}

/// Splits a packet into its kind, its address and its payload.
pub fn parse(packet: &[u8]) -> Option<(Kind, SocketAddrV4, &[u8])> {
    let (&[kind, _, high, low, a, b, c, d], payload) = packet.split_first_chunk::<HEADER>()?;
    let kind = [Kind::Tcp, Kind::Udp, Kind::Ping]
        .into_iter()
        .find(|known| *known as u8 == kind)?;
    let address = SocketAddrV4::new(Ipv4Addr::new(a, b, c, d), u16::from_be_bytes([high, low]));
    Some((kind, address, payload))
}

/// The opposite of [`parse`].
pub fn packet(kind: Kind, address: SocketAddrV4, payload: &[u8]) -> Vec<u8> {
    [
        &[kind as u8, 0][..],
        &address.port().to_be_bytes(),
        &address.ip().octets(),
        payload,
    ]
    .concat()
}
