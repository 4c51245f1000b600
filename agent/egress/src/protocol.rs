//! The constants of [`crate::request`] that the library in QEMU also uses. `qemu/build.rs` makes a C header of this
//! file, so each constant takes one line, and its value must also be valid in C.

/// The second byte of each header. Version 0 has the same messages, and its proxy ignores this byte. Raise
/// `control::VERSION` together with this, so that the agent replaces a running proxy.
pub const VERSION: u8 = 1;

/// The socket for TCP, relative to the data directory.
pub const STREAM_SOCKET: &str = "run/egress-stream.sock";
/// The socket for UDP and pings, relative to the data directory.
pub const PACKET_SOCKET: &str = "run/egress-packet.sock";

/// Length of a header: its kind, the version, the port and the address.
pub const HEADER: usize = 8;
/// Bytes after the header of a TCP connection.
pub const PADDING: usize = 32 << 10;

// The kinds of messages.
pub const TCP: u8 = 1;
pub const UDP: u8 = 2;
pub const PING: u8 = 3;
pub const REFUSED: u8 = 4;
