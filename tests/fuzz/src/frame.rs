//! Decodes any bytes as frames, divided into pieces of any size. `Decoder` must find the same frames as a second,
//! simple implementation. The memory that it uses must not exceed a frame and a piece, with some reserve.

use bytes::BytesMut;
use guest::channel::frame::{DELIMITER, Decoder, Frame, FrameKind, MAX_PAYLOAD, Malformed};

use crate::{input::Input, memory, pattern};

/// Size of a frame's header, in bytes: session, stream, length, kind and lane.
const HEAD: usize = 18;
/// Maximum length of an encoded frame, in bytes. The encoding adds one byte per 254 bytes, and at least one.
const LONGEST: usize = (HEAD + MAX_PAYLOAD) + (HEAD + MAX_PAYLOAD).div_ceil(254);
/// Approximate maximum number of pieces.
const MAX_PIECES: usize = 2048;
/// Maximum length of a piece, in bytes.
const PIECE: usize = 64 << 10;
/// Limit for repeated bytes in the input, in bytes.
const MAX_STREAM: usize = 2 << 20;
/// The decoder reports `Malformed::Nothing` at most once per this number of bytes.
const NOTHING: usize = 1 << 20;
/// Maximum memory of the decoder, in bytes: an encoded and a decoded frame and a piece. Buffers may have twice the size
/// of their content.
const KEPT: isize = 4 * (LONGEST + PIECE) as isize;

pub fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let cuts = [(); 4].map(|()| input.length().clamp(1, PIECE));
    let stream = stream(&mut input);
    let expected = read(&stream);
    let mut decoder = Decoder::default();
    let before = memory::live();
    let (mut found, mut nothing, mut rest) = (0, 0, &stream[..]);
    for cut in cuts.into_iter().cycle() {
        // Long inputs are divided into longer pieces, to save time.
        let cut = cut.max(stream.len() / MAX_PIECES).min(rest.len());
        let (piece, others) = rest.split_at(cut);
        rest = others;
        decoder.push(piece);
        while let Some(next) = decoder.next_frame() {
            if next == Err(Malformed::Nothing) {
                nothing += 1;
                continue;
            }
            let next = next.ok();
            assert_eq!(Some(&next), expected.get(found), "frame {found}");
            found += 1;
            if let Some(frame) = &next {
                decodes_to_itself(frame);
            }
        }
        let kept = memory::live() - before;
        assert!(kept <= KEPT, "{kept} bytes are allocated");
        if rest.is_empty() {
            break;
        }
    }
    assert_eq!(found, expected.len(), "frames were lost");
    assert!(nothing <= stream.len() / NOTHING);
}

/// Creates the input for the decoder: any bytes, and frames that are at least partly valid.
fn stream(input: &mut Input<'_>) -> Vec<u8> {
    let mut stream = Vec::new();
    for _ in 0..8 {
        match input.u8() % 8 {
            // An encoded body of any bytes.
            0..=3 => {
                let length = input.below(64);
                let body = input.bytes(length);
                stream.extend(cobs::encode_vec(body));
                stream.push(DELIMITER);
            }
            // Any bytes, not encoded.
            4 => {
                let length = input.below(256);
                stream.extend_from_slice(input.bytes(length));
            }
            // A long sequence of the same byte, with no zeros or only zeros.
            5 => {
                let byte = input.u8();
                let length = (16 * input.length()).min(MAX_STREAM.saturating_sub(stream.len()));
                stream.extend(std::iter::repeat_n(byte, length));
            }
            6 => stream.extend(whole(input)),
            _ => break,
        }
    }
    stream.extend_from_slice(input.bytes(usize::MAX));
    stream
}

/// Creates a valid frame. In some frames, the header has a wrong length.
fn whole(input: &mut Input<'_>) -> Vec<u8> {
    let (kind, lie) = (input.u8(), input.u8());
    let payload = pattern::at(7, u64::from(input.u8()), input.length());
    let said = (payload.len() as u32).wrapping_add(u32::from(lie / 64));
    let mut body = vec![lie; 12];
    body.extend_from_slice(&said.to_le_bytes());
    body.extend_from_slice(&[kind % 11, lie]);
    body.extend_from_slice(payload);
    let mut stream = cobs::encode_vec(&body);
    stream.push(DELIMITER);
    stream
}

/// Decodes a whole sequence of frames at once, by the format's description in [`guest::channel::frame`], without
/// limiting memory. Returns `None` for each part that is not a valid frame.
fn read(stream: &[u8]) -> Vec<Option<Frame>> {
    let mut found = Vec::new();
    let mut parts = stream.split(|byte| *byte == DELIMITER);
    // The bytes after the last delimiter are not a complete frame.
    let open = parts.next_back().unwrap_or_default();
    for part in parts.filter(|part| !part.is_empty()) {
        found.push(match part.len() <= LONGEST {
            true => unstuff(part).and_then(|body| parse(&body)),
            false => None,
        });
    }
    if open.len() > LONGEST {
        found.push(None);
    }
    found
}

/// Reverses the byte stuffing as described in the paper: each code byte gives the distance to the next removed zero.
/// The largest code means that there was no zero in this distance.
fn unstuff(part: &[u8]) -> Option<Vec<u8>> {
    let (mut body, mut rest) = (Vec::new(), part);
    while let Some((code, others)) = rest.split_first() {
        let run = others.get(..usize::from(*code) - 1)?;
        body.extend_from_slice(run);
        rest = &others[run.len()..];
        if *code != 255 && !rest.is_empty() {
            body.push(0);
        }
    }
    Some(body)
}

fn parse(body: &[u8]) -> Option<Frame> {
    let (head, payload) = body.split_at_checked(HEAD)?;
    let number = |from: usize| {
        head[from..from + 4]
            .iter()
            .rev()
            .fold(0, |sum, byte| sum << 8 | u32::from(*byte))
    };
    let kinds = [
        FrameKind::Hello,
        FrameKind::Welcome,
        FrameKind::Open,
        FrameKind::Data,
        FrameKind::Credit,
        FrameKind::End,
        FrameKind::Close,
        FrameKind::Reset,
        FrameKind::Note,
    ];
    let kind = *kinds.get(usize::from(head[16]).checked_sub(1)?)?;
    (number(12) as usize == payload.len()).then(|| Frame {
        session: u64::from(number(4)) << 32 | u64::from(number(0)),
        stream: number(8),
        kind,
        lane: head[17],
        payload: payload.to_vec().into(),
    })
}

fn decodes_to_itself(frame: &Frame) {
    let mut encoded = BytesMut::new();
    if let Err(error) = frame.encode(&mut encoded) {
        panic!("a decoded frame cannot be encoded: {error}");
    }
    let zeros = encoded.iter().filter(|byte| **byte == DELIMITER).count();
    assert_eq!((zeros, encoded.last()), (1, Some(&DELIMITER)));
    assert!(encoded.len() <= LONGEST + 1);
    let mut decoder = Decoder::default();
    decoder.push(&encoded);
    assert_eq!(decoder.next_frame().as_ref(), Some(&Ok(frame.clone())));
    assert_eq!(decoder.next_frame(), None);
}
