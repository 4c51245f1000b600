//! The serial port that carries a guest's connections to the servers of its volumes.
//!
//! A session begins with the host's [`Greeting`], which the guest sends back. Packets follow: a [`Header`], a payload, and
//! the session's number. Nothing examines or encodes a payload.
//!
//! A fork, a move or a restart can cut a packet. The new sender therefore begins with as many zeros as a packet can have.
//! The receiver takes them for the rest of the packet, finds the wrong number at its end, and drops it.
//!
//! QEMU passes only 4 KiB at a time to the guest. So the host writes large payloads to the *window*, a part of the disk for
//! layers. The window begins with the session's number, and has [`SLOTS`].

use bytes::{Buf as _, BufMut};

use super::frame;

/// The port's name in the guest.
pub const NAME: &str = "org.forkypig.volumes";

/// Size of the session's number behind a payload.
pub const TRAILER_BYTES: usize = 8;
/// Size of a packet without a payload.
pub const OVERHEAD: usize = Header::BYTES + TRAILER_BYTES;
/// Maximum payload from the host.
pub const MAX_TO_GUEST: usize = 4096 - OVERHEAD;
/// Maximum payload from the guest.
pub const MAX_TO_HOST: usize = frame::MAX_DATA + 2 * frame::MAX_MESSAGE;

/// Position of the window on the disk. Guests look for a partition table before it.
pub const WINDOW_START: u64 = 8 << 20;
/// The window is read in blocks of this size.
pub const BLOCK_BYTES: usize = 4096;
pub const SLOTS: u8 = 4;
/// Size of a slot. Any frame fits.
pub const SLOT_BYTES: usize = MAX_TO_HOST;

/// Returns the position of a slot on the disk.
pub const fn slot_start(slot: u8) -> u64 {
    WINDOW_START + (BLOCK_BYTES + slot as usize * SLOT_BYTES) as u64
}

/// Begins a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Greeting {
    /// A random number.
    pub session: u64,
    /// Changes with a fork or a reset, but not with a move or a resume.
    pub incarnation: u64,
}

impl Greeting {
    pub const BYTES: usize = 32;
    const MAGIC: [u8; 8] = *b"fpvolum1";
    /// A greeting can be cut, too.
    const END: [u8; 8] = [0xff; 8];

    pub fn to_bytes(self) -> Vec<u8> {
        [
            Self::MAGIC,
            self.session.to_le_bytes(),
            self.incarnation.to_le_bytes(),
            Self::END,
        ]
        .concat()
    }

    /// Returns the first greeting in `bytes`, and the position behind it.
    pub fn find(bytes: &[u8]) -> Option<(Self, usize)> {
        memchr::memchr_iter(Self::MAGIC[0], bytes).find_map(|start| {
            let end = start + Self::BYTES;
            let mut fields = bytes
                .get(start..end)?
                .strip_prefix(&Self::MAGIC)?
                .strip_suffix(&Self::END)?;
            let greeting = Self {
                session: fields.get_u64_le(),
                incarnation: fields.get_u64_le(),
            };
            Some((greeting, end))
        })
    }
}

/// One connection to a volume's server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Route {
    /// See [`VolumeMount::key`](crate::channel::message::VolumeMount::key).
    pub mount: u64,
    /// The guest asks for a new connection by using a new number.
    pub number: u32,
}

/// What a packet says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketKind {
    /// The payload is the next bytes of the route.
    Data,
    /// From the host: the next bytes of the route are in this slot.
    DataInSlot(u8),
    /// From the host: the route has ended, or the server cannot be reached.
    Closed,
    /// From the host: the VM may not use the volume.
    Refused,
    /// From the host: the disk has the window.
    WindowOpen,
    /// From the guest: the host may fill this slot.
    SlotFree(u8),
}

/// The beginning of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub kind: PacketKind,
    pub route: Route,
    /// Number of bytes in the payload or the slot.
    pub length: usize,
}

impl Header {
    pub const BYTES: usize = 18;

    /// Returns the header of a packet without data.
    pub fn bare(kind: PacketKind, route: Route) -> Self {
        Self {
            kind,
            route,
            length: 0,
        }
    }

    pub fn payload_bytes(&self) -> usize {
        if self.kind == PacketKind::Data {
            self.length
        } else {
            0
        }
    }

    pub fn put(&self, buffer: &mut impl BufMut) {
        buffer.put_slice(&match self.kind {
            PacketKind::Data => [1, 0],
            PacketKind::DataInSlot(slot) => [2, slot],
            PacketKind::Closed => [3, 0],
            PacketKind::Refused => [4, 0],
            PacketKind::WindowOpen => [5, 0],
            PacketKind::SlotFree(slot) => [6, slot],
        });
        buffer.put_u64_le(self.route.mount);
        buffer.put_u32_le(self.route.number);
        buffer.put_u32_le(self.length as u32);
    }

    /// Returns `None` for an unknown kind or slot, and for more bytes than a slot has.
    pub fn parse(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        let kind = match (bytes[0], bytes[1]) {
            (1, 0) => PacketKind::Data,
            (2, slot @ ..SLOTS) => PacketKind::DataInSlot(slot),
            (3, 0) => PacketKind::Closed,
            (4, 0) => PacketKind::Refused,
            (5, 0) => PacketKind::WindowOpen,
            (6, slot @ ..SLOTS) => PacketKind::SlotFree(slot),
            _ => return None,
        };

        let mut fields = &bytes[2..];
        let route = Route {
            mount: fields.get_u64_le(),
            number: fields.get_u32_le(),
        };
        let length = fields.get_u32_le() as usize;
        (length <= SLOT_BYTES).then_some(Self {
            kind,
            route,
            length,
        })
    }
}

/// What the guest finds in the host's bytes.
#[derive(Debug, PartialEq, Eq)]
pub enum Received<'a> {
    Greeting(Greeting),
    Packet(Header, &'a [u8]),
}

/// Splits the host's bytes into greetings and packets.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Absent while a greeting is searched.
    session: Option<u64>,
}

impl Decoder {
    /// Takes the next item from `bytes`. What remains after `None` must be passed again with further bytes.
    pub fn next<'a>(&mut self, bytes: &mut &'a [u8]) -> Option<Received<'a>> {
        if let Some(session) = self.session {
            let header = Header::parse(bytes.first_chunk()?);
            if let Some(header) = header.filter(|header| header.payload_bytes() <= MAX_TO_GUEST) {
                let (payload, rest) =
                    bytes[Header::BYTES..].split_at_checked(header.payload_bytes())?;
                let (trailer, rest) = rest.split_first_chunk()?;
                *bytes = rest;
                if u64::from_le_bytes(*trailer) == session {
                    return Some(Received::Packet(header, payload));
                }
            }
            self.session = None;
        }

        let Some((greeting, end)) = Greeting::find(bytes) else {
            bytes.advance(bytes.len().saturating_sub(Greeting::BYTES));
            return None;
        };
        bytes.advance(end);
        self.session = Some(greeting.session);
        Some(Received::Greeting(greeting))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn session(session: u64, payload: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; MAX_TO_GUEST + OVERHEAD];
        bytes.extend(
            Greeting {
                session,
                incarnation: !0,
            }
            .to_bytes(),
        );
        let header = Header {
            kind: PacketKind::Data,
            route: Route::default(),
            length: payload.len(),
        };
        header.put(&mut bytes);
        bytes.extend(payload);
        bytes.extend(session.to_le_bytes());
        bytes
    }

    fn payloads(stream: &[u8], piece: usize) -> Vec<Vec<u8>> {
        let mut decoder = Decoder::default();
        let mut buffer = Vec::new();
        let mut payloads = Vec::new();
        for piece in stream.chunks(piece) {
            buffer.extend(piece);
            let mut rest = &buffer[..];
            while let Some(received) = decoder.next(&mut rest) {
                if let Received::Packet(_, payload) = received {
                    payloads.push(payload.to_vec());
                }
            }
            buffer = rest.to_vec();
        }
        payloads
    }

    #[test]
    fn a_packet_that_is_cut_anywhere_is_dropped_and_the_next_session_is_found() {
        let parent = session(!1, &[7; MAX_TO_GUEST]);
        let fork = session(!2, b"fork");
        for cut in MAX_TO_GUEST..parent.len() {
            let stream = [&parent[..cut], &fork].concat();
            assert_eq!(
                payloads(&stream, 500 + cut % 700),
                [b"fork"],
                "cut at {cut}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_header_is_refused_or_within_its_limits(kind in 0..8_u8, slot in 0..6_u8, route: [u8; 12], length in 0..2_u32 << 20) {
            let bytes = [&[kind, slot][..], &route, &length.to_le_bytes()].concat();
            if let Some(header) = Header::parse(bytes.first_chunk().unwrap()) {
                let mut again = Vec::new();
                header.put(&mut again);
                prop_assert_eq!(again, bytes);
                prop_assert!(header.length <= MAX_TO_HOST && slot < SLOTS);
            }
        }
    }
}
