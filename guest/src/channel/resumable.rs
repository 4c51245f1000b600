//! A stream that outlives the connections under it: across a restart of its VM's agent, and across a move.
//!
//! It is the only stream of a session of its own, between the guest and the node that the client has called. The frames of
//! that session travel over one *carrier* after another. Each side keeps what it has sent until the other acknowledges it.
//!
//! On each carrier the host first sends a [`Ticket`]. Then each side sends the position of its oldest kept byte (8 bytes),
//! and its frames from there; the receiver skips what it has. Nobody waits for an answer first. A frame is its kind, its
//! lane, the length of its payload (4 bytes) and the payload. A `Note` acknowledges a position, and an empty one from the
//! host ends the session. Integers are little-endian.

use std::{
    future::poll_fn,
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Poll, Waker},
    time::Duration,
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{
    frame::{Frame, FrameKind, MAX_PAYLOAD},
    link::{Link, Stream},
    mux::{FrameOutcome, Side, Violation},
    replay::Replay,
};

/// The number of the host's first stream.
const STREAM: u32 = 1;
const HEAD: usize = 6;
/// With this many unacknowledged bytes, the stream waits.
const MAX_KEPT: usize = 1 << 20;
const ACKNOWLEDGE_EVERY: u64 = 128 << 10;
/// The most that a carrier gets at once, in bytes.
const PIECE: usize = 63 << 10;

/// How long a guest, a node and a client wait for each other to continue a stream. An upgrade of the agent takes less.
pub const RESUME_TIMEOUT: Duration = Duration::from_secs(120);
/// How long after its beginning the host repeats a request that the guest has not answered.
pub const LATE_ATTEMPTS: Duration = Duration::from_secs(120);

/// Says which stream a carrier is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    pub key: u128,
    pub attempt: Attempt,
}

/// Tells a guest that does not know a ticket's key whether it may begin the request. No request may run twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// The guest has not answered yet, and cannot have given the stream up. It begins the request.
    Early = 0,
    /// The guest has answered before, so the request has ended.
    Known = 1,
    /// The guest has not answered yet, but may have begun the request and given it up. It remembers such a key for
    /// [`LATE_ATTEMPTS`]. An older guest does not, and takes this value for `Known`.
    Late = 2,
}

impl Ticket {
    const BYTES: usize = 17;

    /// Removes a ticket from the start of `bytes`. `None` if it is not complete yet.
    pub fn take(bytes: &mut BytesMut) -> Option<Self> {
        (bytes.len() >= Self::BYTES).then(|| Self {
            key: bytes.get_u128_le(),
            attempt: match bytes.get_u8() {
                0 => Attempt::Early,
                2 => Attempt::Late,
                _ => Attempt::Known,
            },
        })
    }
}

/// One end of a resumable stream.
#[derive(Debug)]
pub struct Resumable {
    side: Side,
    link: Link,
    state: Mutex<Transfer>,
}

#[derive(Debug, Default)]
struct Transfer {
    sent: Replay,
    /// The position that the other side has acknowledged.
    acknowledged: u64,
    /// What the current carrier still gets before any frame.
    opening: BytesMut,
    sender: Option<Waker>,

    /// The position after the last received byte.
    received: u64,
    /// The position that this side has acknowledged.
    reported: u64,
    /// The position of the current carrier's next byte, once that is known.
    position: Option<u64>,
    /// A part of the carrier's first position.
    early: BytesMut,
    /// A part of a frame.
    partial: BytesMut,

    has_heard: bool,
    is_finished: bool,
}

impl Resumable {
    /// The host must open its stream on [`Self::link`] before it sends anything.
    pub fn new(side: Side) -> Self {
        Self {
            side,
            link: Link::new(side, 0),
            state: Mutex::default(),
        }
    }

    pub fn link(&self) -> &Link {
        &self.link
    }

    fn state(&self) -> MutexGuard<'_, Transfer> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// True once anything has arrived from the other side.
    pub fn has_heard(&self) -> bool {
        self.state().has_heard
    }

    /// True once the host needs nothing more of the stream.
    pub fn is_finished(&self) -> bool {
        self.state().is_finished
    }

    /// Switches to a new carrier. Only the host sends the ticket.
    pub fn begin_carrier(&self, ticket: Ticket) {
        let state = &mut *self.state();
        state.position = None;
        state.early.clear();

        state.opening.clear();
        if self.side == Side::Host {
            state.opening.put_u128_le(ticket.key);
            state.opening.put_u8(ticket.attempt as u8);
        }
        state.opening.put_u64_le(state.sent.rewind());
    }

    /// Waits for the next bytes for the carrier.
    pub async fn next_bytes(&self) -> Bytes {
        poll_fn(|context| self.poll_bytes(context.waker())).await
    }

    fn poll_bytes(&self, waker: &Waker) -> Poll<Bytes> {
        let state = &mut *self.state();
        state.sender = Some(waker.clone());
        state.sent.free_sent_before(state.acknowledged);
        self.collect_frames(state, waker);

        let bytes = state.sent.take_next(PIECE);
        if state.opening.is_empty() {
            return bytes.map_or(Poll::Pending, Poll::Ready);
        }
        state.opening.put(bytes.unwrap_or_default());
        Poll::Ready(std::mem::take(&mut state.opening).freeze())
    }

    fn collect_frames(&self, state: &mut Transfer, waker: &Waker) {
        // An acknowledgement may exceed the limit: otherwise both sides could wait for each other.
        if state.received - state.reported >= ACKNOWLEDGE_EVERY && state.sent.kept() < 2 * MAX_KEPT
        {
            state.reported = state.received;
            state.push(FrameKind::Note, 0, &state.reported.to_le_bytes());
        }

        while state.sent.kept() < MAX_KEPT && !state.is_finished {
            // A stream that has ended has queued its last frame before.
            let was_idle = self.link.is_idle();
            if let Some(frame) = self.link.next_frame(waker) {
                state.push(frame.kind, frame.lane, &frame.payload);
            } else if self.side == Side::Host && was_idle {
                state.is_finished = true;
                state.push(FrameKind::Note, 0, &[]);
            } else if self.side == Side::Guest || !self.link.is_idle() {
                return;
            }
        }
    }

    /// Takes bytes from the carrier. In the guest, returns the stream and its request when these arrive.
    ///
    /// # Errors
    /// The other side has violated the protocol.
    pub fn receive(&self, bytes: Bytes) -> Result<Option<(Stream, Bytes)>, Violation> {
        let state = &mut *self.state();
        state.has_heard = true;
        state.append(bytes)?;

        let mut opened = None;
        while let Some(mut frame) = take_frame(&mut state.partial)? {
            if frame.kind != FrameKind::Note {
                if let FrameOutcome::Opened { stream, request } = self.link.receive(frame)? {
                    opened = Some((self.link.stream(stream), request));
                }
            } else if let Ok(position) = frame.payload.try_get_u64_le() {
                state.acknowledged = position;
            } else {
                state.is_finished = true;
            }
        }

        if let Some(sender) = state.sender.take() {
            sender.wake();
        }
        Ok(opened)
    }
}

impl Transfer {
    fn push(&mut self, kind: FrameKind, lane: u8, payload: &[u8]) {
        self.sent.push(&[kind as u8, lane]);
        self.sent.push(&(payload.len() as u32).to_le_bytes());
        self.sent.push(payload);
    }

    /// Keeps those of a carrier's bytes that no earlier carrier has brought.
    fn append(&mut self, mut bytes: Bytes) -> Result<(), Violation> {
        if self.position.is_none() {
            self.early.put(&mut bytes);
            self.position = self.early.try_get_u64_le().ok();
        }
        let Some(position) = self.position else {
            return Ok(());
        };
        if !self.early.is_empty() {
            bytes = std::mem::take(&mut self.early).freeze();
        }

        let known = self
            .received
            .checked_sub(position)
            .ok_or(Violation::Sense)?;
        let new = bytes.get(known as usize..).unwrap_or_default();
        self.partial.extend_from_slice(new);
        self.received += new.len() as u64;
        self.position = Some(position + bytes.len() as u64);
        Ok(())
    }
}

/// Returns `None` if the first frame is not complete yet.
fn take_frame(bytes: &mut BytesMut) -> Result<Option<Frame>, Violation> {
    let Some(&[kind, lane, ref length @ ..]) = bytes.first_chunk::<HEAD>() else {
        return Ok(None);
    };
    let length = u32::from_le_bytes(*length) as usize;
    let kind = FrameKind::of(kind)
        .filter(|_| length <= MAX_PAYLOAD)
        .ok_or(Violation::Sense)?;
    if bytes.len() < HEAD + length {
        return Ok(None);
    }

    bytes.advance(HEAD);
    // A small message waits in its lane, and must not keep a large buffer alive meanwhile.
    let payload = Bytes::copy_from_slice(&bytes[..length]);
    bytes.advance(length);
    Ok(Some(Frame {
        session: 0,
        stream: STREAM,
        kind,
        lane,
        payload,
    }))
}

#[cfg(test)]
mod tests;
