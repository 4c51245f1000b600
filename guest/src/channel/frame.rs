//! Frames: the units that are sent over the port. Encodes frames to bytes and decodes bytes to
//! frames, without I/O.
//!
//! A frame is its body, encoded with Consistent Overhead Byte Stuffing (Cheshire and Baker, 1999)
//! so that it contains no zero byte, followed by a zero byte. A receiver that starts in the middle
//! of a frame, such as the host of a fork, therefore finds the next frame. The length in the header
//! reveals a frame that was cut off. Integers are little-endian:
//!
//! | bytes | content |
//! |---|---|
//! | 8 | the session: a number chosen by the host |
//! | 4 | the stream; 0 for the session itself |
//! | 4 | length of the payload |
//! | 1 | kind; the highest bit is set if the payload is [masked](Frame::encode_masked) |
//! | 1 | lane of the stream; 0 if the kind has no lane |
//! | | payload |

mod stuffing;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

/// The byte that ends a frame. An encoded frame does not contain this byte.
pub const DELIMITER: u8 = 0;
/// The longest payload in bytes.
pub const MAX_PAYLOAD: usize = 64 << 10;
const HEAD: usize = 18;
/// Marks a masked frame in the byte of its kind.
const MASKED: u8 = 0x80;
/// Is XORed into each byte of a masked payload. UTF-8 never has this byte, and programs seldom do.
const MASK: u8 = 0xF5;
/// The longest encoded frame in bytes, without the delimiter.
const MAX_ENCODED: usize = most_stuffed(HEAD + MAX_PAYLOAD);

/// After this many bytes without a frame or an error, the decoder reports [`Malformed::Nothing`].
const MAX_FRUITLESS: usize = 1 << 20;

/// Returns the largest encoded size of `bytes` bytes.
const fn most_stuffed(bytes: usize) -> usize {
    bytes + bytes / stuffing::RUN + 1
}

/// Encodes arbitrary bytes like the body of a frame, without a delimiter. Tests use this to build
/// malformed frames.
pub fn stuffed(bytes: &[u8]) -> BytesMut {
    let mut out = BytesMut::new();
    stuffing::stuff(&[bytes], &mut out);
    out
}

/// The kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// The host begins a session. Carries a [`super::message::Hello`].
    Hello = 1,
    /// The guest accepts the session. Carries a [`super::message::Welcome`].
    Welcome = 2,
    /// Opens a stream. Carries the request.
    Open = 3,
    /// Carries bytes of a lane, or one message of the message lane.
    Data = 4,
    /// Grants credit: the receiver of this frame may send this many more bytes on the lane. Carries
    /// 4 bytes.
    Credit = 5,
    /// Ends a lane: the sender sends no more data on it.
    End = 6,
    /// Closes the stream: the sender has finished with it, and the receiver must finish as well.
    Close = 7,
    /// Aborts the stream. Carries a [`super::mux::Broken`].
    Reset = 8,
    /// Carries a [`super::message::Note`] about the session.
    Note = 9,
}

impl FrameKind {
    const ALL: [Self; 9] = [
        Self::Hello,
        Self::Welcome,
        Self::Open,
        Self::Data,
        Self::Credit,
        Self::End,
        Self::Close,
        Self::Reset,
        Self::Note,
    ];

    pub(super) fn of(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// A frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub session: u64,
    /// The stream; 0 for the session itself.
    pub stream: u32,
    pub kind: FrameKind,
    /// The lane of the stream.
    pub lane: u8,
    /// The payload, at most [`MAX_PAYLOAD`] bytes.
    pub payload: Bytes,
}

impl Frame {
    /// The frame that a guest's agent sends when it starts and after it gave up a session. It tells
    /// the host that the agent has no session, even if the host believes that one is active.
    pub fn begun() -> Self {
        Self {
            session: 0,
            stream: 0,
            kind: FrameKind::Welcome,
            lane: 0,
            payload: Bytes::new(),
        }
    }

    /// Returns whether this is a frame made by [`Self::begun`].
    pub fn tells_beginning(&self) -> bool {
        self.session == 0 && self.kind == FrameKind::Welcome
    }

    /// The frame that the host sends to a guest that it has loaded from a snapshot, before the guest runs. It belongs to
    /// no session, and carries random bytes for this guest only.
    pub fn seed(entropy: Bytes) -> Self {
        Self {
            kind: FrameKind::Note,
            payload: entropy,
            ..Self::begun()
        }
    }

    /// Returns whether this is a frame made by [`Self::seed`].
    pub fn is_seed(&self) -> bool {
        self.session == 0 && self.kind == FrameKind::Note
    }

    /// Appends the encoded frame to `out`.
    ///
    /// # Errors
    /// Returns [`Malformed::TooLong`] if the payload is too long.
    pub fn encode(&self, out: &mut BytesMut) -> Result<(), Malformed> {
        self.encode_as(self.kind as u8, &self.payload, out)
    }

    /// Like [`Self::encode`], but masks a payload with many zeros. Each zero ends a run of the stuffing, which makes a
    /// sparse file ten times as slow in an emulated guest. The guest agents of 0.7.0 and earlier cannot decode such a frame.
    pub fn encode_masked(&self, out: &mut BytesMut) -> Result<(), Malformed> {
        if !has_many_zeros(&self.payload) {
            return self.encode(out);
        }
        let mut masked = self.payload.to_vec();
        mask(&mut masked);
        self.encode_as(self.kind as u8 | MASKED, &masked, out)
    }

    fn encode_as(&self, kind: u8, payload: &[u8], out: &mut BytesMut) -> Result<(), Malformed> {
        if payload.len() > MAX_PAYLOAD {
            return Err(Malformed::TooLong);
        }
        let mut head = BytesMut::with_capacity(HEAD);
        head.put_u64_le(self.session);
        head.put_u32_le(self.stream);
        head.put_u32_le(payload.len() as u32);
        head.put_u8(kind);
        head.put_u8(self.lane);
        out.reserve(most_stuffed(HEAD + payload.len()) + 1);
        stuffing::stuff(&[&head, payload], out);
        out.put_u8(DELIMITER);
        Ok(())
    }

    /// Decodes a frame without its delimiter.
    fn decode(encoded: &[u8]) -> Result<Self, Malformed> {
        let mut body = stuffing::unstuff(encoded).ok_or(Malformed::Stuffing)?;
        if body.len() < HEAD {
            return Err(Malformed::Short);
        }

        let session = body.get_u64_le();
        let stream = body.get_u32_le();
        let length = body.get_u32_le() as usize;
        let kind = body.get_u8();
        let lane = body.get_u8();
        if body.len() != length {
            return Err(Malformed::Length);
        }
        if kind & MASKED != 0 {
            mask(&mut body);
        }
        Ok(Self {
            session,
            stream,
            kind: FrameKind::of(kind & !MASKED).ok_or(Malformed::Kind(kind))?,
            lane,
            payload: body.freeze(),
        })
    }
}

/// Looks at a sample, whose stride is a prime so that it meets all fields of a table.
fn has_many_zeros(payload: &[u8]) -> bool {
    let zeros = payload.iter().step_by(251).filter(|byte| **byte == 0);
    zeros.count() > 2 + payload.len() / 251 / 32
}

fn mask(bytes: &mut [u8]) {
    let (words, rest) = bytes.as_chunks_mut();
    for word in words {
        *word = (u64::from_ne_bytes(*word) ^ u64::from_ne_bytes([MASK; 8])).to_ne_bytes();
    }
    rest.iter_mut().for_each(|byte| *byte ^= MASK);
}

/// The received bytes are not a valid frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The frame is longer than the longest valid frame.
    #[error("a frame is longer than {MAX_PAYLOAD} bytes")]
    TooLong,
    #[error("a frame is shorter than its header")]
    Short,
    #[error("the length in a frame's header does not match the frame")]
    Length,
    /// The bytes are not valid Consistent Overhead Byte Stuffing.
    #[error("a frame's encoding is invalid")]
    Stuffing,
    /// Many bytes arrived without a frame: only delimiters, or the rest of a frame that was too
    /// long.
    #[error("many bytes arrived without a frame")]
    Nothing,
    #[error("a frame has the unknown kind {0}")]
    Kind(u8),
}

/// Finds frames in a sequence of byte chunks. The memory in use is bounded by the longest frame
/// plus the longest chunk.
#[derive(Debug, Default)]
pub struct Decoder {
    pending: BytesMut,
    /// Number of leading bytes in `pending` that are known to contain no delimiter.
    searched: usize,
    /// True while the rest of a frame that was too long is being skipped.
    skipping: bool,
    /// Number of bytes since the last frame or error that did not become part of a frame.
    fruitless: usize,
}

impl Decoder {
    /// Adds received bytes. The caller must first have taken all frames from earlier bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
    }

    /// Returns the next complete frame, or an error in its place. Skips empty frames, because each
    /// session begins with one; a peer that sends only empty frames is reported as
    /// [`Malformed::Nothing`].
    pub fn next_frame(&mut self) -> Option<Result<Frame, Malformed>> {
        let next = self.find_next();
        if next.is_some() {
            self.fruitless = 0;
        } else if self.fruitless > MAX_FRUITLESS {
            self.fruitless = 0;
            return Some(Err(Malformed::Nothing));
        }
        next
    }

    fn find_next(&mut self) -> Option<Result<Frame, Malformed>> {
        loop {
            if self.searched == 0 && !self.skipping {
                let empty = self
                    .pending
                    .iter()
                    .take_while(|byte| **byte == DELIMITER)
                    .count();
                self.pending.advance(empty);
                self.fruitless += empty;
            }

            let unseen = self.pending.get(self.searched..)?;
            let Some(end) = memchr::memchr(DELIMITER, unseen) else {
                return self.without_end();
            };
            let end = self.searched + end;
            let encoded = self.pending.split_to(end);
            self.pending.advance(1);
            self.searched = 0;

            if std::mem::take(&mut self.skipping) {
                self.fruitless += encoded.len();
                continue;
            }
            if encoded.len() > MAX_ENCODED {
                return Some(Err(Malformed::TooLong));
            }
            return Some(Frame::decode(&encoded));
        }
    }

    fn without_end(&mut self) -> Option<Result<Frame, Malformed>> {
        if self.skipping || self.pending.len() > MAX_ENCODED {
            self.fruitless += self.pending.len();
            self.pending.clear();
            self.searched = 0;
            let reported = std::mem::replace(&mut self.skipping, true);
            return (!reported).then_some(Err(Malformed::TooLong));
        }
        self.searched = self.pending.len();
        if self.pending.is_empty() {
            // Free the buffer, so that an idle connection uses no memory.
            self.pending = BytesMut::new();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(payload: Vec<u8>) -> Frame {
        Frame {
            session: 0x0102_0304_0506_0708,
            stream: 7,
            kind: FrameKind::Data,
            lane: 1,
            payload: payload.into(),
        }
    }

    fn all(decoder: &mut Decoder) -> Vec<Result<Frame, Malformed>> {
        std::iter::from_fn(|| decoder.next_frame()).collect()
    }

    proptest! {
        #[test]
        fn what_was_encoded_is_decoded_however_it_is_cut(
            payloads in prop::collection::vec(prop::collection::vec(prop_oneof![Just(0), any::<u8>()], 0..600), 1..6),
            piece in 1usize..400,
        ) {
            let frames: Vec<Frame> = payloads.into_iter().map(frame).collect();
            let mut sent = BytesMut::new();
            for frame in &frames {
                frame.encode(&mut sent).unwrap();
            }
            let mut decoder = Decoder::default();
            let mut got = Vec::new();
            for piece in sent.chunks(piece) {
                decoder.push(piece);
                got.extend(all(&mut decoder));
            }
            prop_assert_eq!(got, frames.into_iter().map(Ok).collect::<Vec<_>>());
        }

        #[test]
        fn whoever_comes_in_the_middle_of_a_frame_finds_the_next(
            payload in prop::collection::vec(any::<u8>(), 1..600),
            lost in 1usize..600,
        ) {
            let mut sent = BytesMut::new();
            frame(payload).encode(&mut sent).unwrap();
            let lost = lost.min(sent.len() - 2);
            // The first host is cut off after `lost` bytes; the second one begins with a delimiter.
            let mut joined = sent[..lost].to_vec();
            joined.push(DELIMITER);
            let next = frame(b"next".to_vec());
            let mut rest = BytesMut::new();
            next.encode(&mut rest).unwrap();
            joined.extend_from_slice(&rest);
            let mut decoder = Decoder::default();
            decoder.push(&joined);
            let got = all(&mut decoder);
            let torn = got.len() - 1;
            prop_assert!(got[..torn].iter().all(Result::is_err), "{:?}", got);
            prop_assert_eq!(&got[torn], &Ok(next));
        }
    }

    #[test]
    fn zeros_are_masked_and_text_is_not() {
        for (byte, is_masked) in [(0, true), (b'a', false), (MASK, false)] {
            let frame = frame(vec![byte; 4099]);
            let (mut plain, mut sent) = (BytesMut::new(), BytesMut::new());
            frame.encode(&mut plain).unwrap();
            frame.encode_masked(&mut sent).unwrap();
            assert_eq!(sent != plain, is_masked);

            let mut decoder = Decoder::default();
            decoder.push(&sent);
            assert_eq!(all(&mut decoder), [Ok(frame)]);
        }
    }

    #[test]
    fn the_longest_payload_passes_and_a_longer_one_does_not() {
        let mut sent = BytesMut::new();
        frame(vec![1; MAX_PAYLOAD]).encode(&mut sent).unwrap();
        assert_eq!(
            frame(vec![1; MAX_PAYLOAD + 1]).encode(&mut BytesMut::new()),
            Err(Malformed::TooLong)
        );
        let mut decoder = Decoder::default();
        decoder.push(&sent);
        assert_eq!(all(&mut decoder).len(), 1);
    }

    #[test]
    fn what_never_ends_is_told_now_and_then_and_not_kept() {
        let mut decoder = Decoder::default();
        let mut reported = Vec::new();
        for _ in 0..160 {
            decoder.push(&[1; 16 << 10]);
            reported.extend(all(&mut decoder).into_iter().filter_map(Result::err));
            assert!(decoder.pending.len() <= MAX_ENCODED + (16 << 10));
        }
        let nothing = Malformed::Nothing;
        assert_eq!(reported, [Malformed::TooLong, nothing, nothing]);
        let mut rest = BytesMut::new();
        rest.put_u8(DELIMITER);
        frame(b"after".to_vec()).encode(&mut rest).unwrap();
        decoder.push(&rest);
        assert_eq!(all(&mut decoder), [Ok(frame(b"after".to_vec()))]);
    }

    #[test]
    fn delimiters_and_nothing_else_are_told() {
        let mut decoder = Decoder::default();
        let mut reported = Vec::new();
        for _ in 0..100 {
            decoder.push(&[DELIMITER; 16 << 10]);
            reported.extend(all(&mut decoder));
            assert!(decoder.pending.is_empty());
        }
        assert_eq!(reported, [Err(Malformed::Nothing)]);
    }

    #[test]
    fn heads_that_lie_are_refused() {
        let encode = |body: &[u8]| {
            let mut encoded = cobs::encode_vec(body);
            encoded.push(DELIMITER);
            encoded
        };
        let mut body = vec![0; HEAD];
        body[16] = FrameKind::Data as u8;
        let mut long = body.clone();
        long[12] = 1;
        let mut unknown = body.clone();
        unknown[16] = 99;
        let cases: [(&[u8], Malformed); 3] = [
            (&body[..HEAD - 1], Malformed::Short),
            (&long, Malformed::Length),
            (&unknown, Malformed::Kind(99)),
        ];
        for (body, malformed) in cases {
            let mut decoder = Decoder::default();
            decoder.push(&encode(body));
            assert_eq!(all(&mut decoder), [Err(malformed)]);
        }
        let mut decoder = Decoder::default();
        decoder.push(&[200, 1, DELIMITER]);
        assert_eq!(all(&mut decoder), [Err(Malformed::Stuffing)]);
    }
}
