//! What the library in a QEMU process of a release up to 0.4.0 sends to the proxy. Running processes keep their library
//! through upgrades, so this format is fixed.
//!
//! A TCP connection is a stream socket. It begins with a header and [`PADDING`]. While the padding is unread, QEMU's
//! socket is not writable, which QEMU takes for a connection in progress. The proxy reads it to accept the connection,
//! and closes the socket to refuse it. Later, `shutdown` is an orderly end, and `close` before QEMU's own end is a
//! reset.
//!
//! A UDP or ping socket is a packet socket. Each packet has a header, except for answers to pings.

use std::net::{Ipv4Addr, SocketAddrV4};

/// The second byte of each header. Version 0 has the same messages.
const VERSION: u8 = 1;

/// The socket for TCP, relative to the data directory.
pub const STREAM_SOCKET: &str = "run/egress-stream.sock";
/// The socket for UDP and pings, relative to the data directory.
pub const PACKET_SOCKET: &str = "run/egress-packet.sock";

/// Length of a header: its kind, the version, the port and the address.
pub const HEADER: usize = 8;
/// Bytes after the header of a TCP connection.
pub const PADDING: usize = 32 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    Tcp = 1,
    Udp = 2,
    Ping = 3,
    /// From the proxy: a UDP packet was refused.
    Refused = 4,
}

/// Splits a packet into its kind, its address and its payload. Returns `None` for an unknown kind or version.
pub fn parse(packet: &[u8]) -> Option<(Kind, SocketAddrV4, &[u8])> {
    let (&[kind, version, high, low, a, b, c, d], payload) =
        packet.split_first_chunk::<HEADER>()?;
    if version > VERSION {
        return None;
    }

    let kind = [Kind::Tcp, Kind::Udp, Kind::Ping]
        .into_iter()
        .find(|known| *known as u8 == kind)?;
    let address = SocketAddrV4::new(Ipv4Addr::new(a, b, c, d), u16::from_be_bytes([high, low]));
    Some((kind, address, payload))
}

/// The opposite of [`parse`].
pub fn packet(kind: Kind, address: SocketAddrV4, payload: &[u8]) -> Vec<u8> {
    [
        &[kind as u8, VERSION][..],
        &address.port().to_be_bytes(),
        &address.ip().octets(),
        payload,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 443);

    /// The numbers are literals, because running processes do not change with the constants.
    #[test]
    fn libraries_of_all_versions_are_understood() {
        for version in 0..=VERSION {
            for (number, kind) in [(1, Kind::Tcp), (2, Kind::Udp), (3, Kind::Ping)] {
                let bytes = [number, version, 1, 187, 192, 0, 2, 1, b'x'];
                assert_eq!(parse(&bytes), Some((kind, ADDRESS, &b"x"[..])));
            }
        }
        assert_eq!(
            packet(Kind::Refused, ADDRESS, &[]),
            [4, VERSION, 1, 187, 192, 0, 2, 1]
        );
        assert_eq!(PADDING, 32768);
        assert_eq!(STREAM_SOCKET, "run/egress-stream.sock");
        assert_eq!(PACKET_SOCKET, "run/egress-packet.sock");
    }

    #[test]
    fn unknown_versions_and_kinds_and_short_headers_are_refused() {
        assert_eq!(parse(&[1, VERSION + 1, 1, 187, 192, 0, 2, 1]), None);
        assert_eq!(parse(&packet(Kind::Refused, ADDRESS, &[])), None);
        assert_eq!(parse(&[1, VERSION, 1, 187, 192, 0, 2]), None);
    }
}
