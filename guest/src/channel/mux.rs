//! Multiplexes streams over one session: decides which frames to send and interprets received
//! frames. No I/O: [`super::link`] moves the bytes and provides the wakers.
//!
//! A stream has four lanes in each direction: three for bytes and one for messages. Each lane has
//! its own flow control window, which limits the data that was sent but not yet taken by the other
//! side. A slow reader therefore blocks only its own lane. Streams take turns in sending one frame
//! each. The memory that the other side can make this side use is bounded by the windows of the
//! open streams.

mod errors;
mod limits;
mod stream;

use std::{
    collections::{BTreeMap, VecDeque},
    task::Waker,
};

use bytes::{Buf as _, Bytes};

use self::stream::{Stream, wake};
use super::frame::{Frame, FrameKind, MAX_PAYLOAD};

pub use self::{
    errors::{Broken, Violation},
    limits::{GUEST_STREAMS, HOST_STREAMS, LANES, MESSAGE_WINDOW, MESSAGES, Side, WINDOW},
};

/// Maximum number of queued frames that do not belong to a lane. A peer that causes more answers
/// than this without reading them violates the protocol.
const ANSWERS: usize = 4 * HOST_STREAMS;

/// The result of a received frame.
#[derive(Debug)]
pub enum FrameOutcome {
    /// The frame was processed, and its reader or writer was woken.
    Handled,
    /// The other side opened a stream.
    Opened {
        /// The stream's number.
        stream: u32,
        request: Bytes,
    },
}

/// The streams of one session.
#[derive(Debug)]
pub struct Mux {
    side: Side,
    session: u64,
    streams: BTreeMap<u32, Stream>,
    next: u32,
    /// The highest stream number that the other side has used.
    seen: u32,
    answers: VecDeque<Frame>,
    /// The lanes that are owed credit, each at most once. Credit counts as granted only when its
    /// frame is taken for sending, so a peer that reads nothing never gets more than its window.
    credits: VecDeque<(u32, u8)>,
    turns: VecDeque<u32>,
    lost: Option<Broken>,
    /// Woken when there is a frame to send, and when the last stream has ended.
    output: Option<Waker>,
}

impl Mux {
    /// Creates a session without streams.
    pub fn new(side: Side, session: u64) -> Self {
        Self {
            side,
            session,
            streams: BTreeMap::new(),
            next: if side == Side::Host { 1 } else { 2 },
            seen: 0,
            answers: VecDeque::new(),
            credits: VecDeque::new(),
            turns: VecDeque::new(),
            lost: None,
            output: None,
        }
    }

    /// Returns the session's number.
    pub fn session(&self) -> u64 {
        self.session
    }

    fn frame(&self, stream: u32, kind: FrameKind, lane: u8, payload: Bytes) -> Frame {
        Frame {
            session: self.session,
            stream,
            kind,
            lane,
            payload,
        }
    }

    /// Queues a frame that does not belong to a lane.
    fn answer(&mut self, stream: u32, kind: FrameKind, lane: u8, payload: Bytes) {
        let frame = self.frame(stream, kind, lane, payload);
        self.answers.push_back(frame);
        wake(&mut self.output);
    }

    /// Queues a stream that may have something to send. The queued streams take turns.
    fn queue_for_sending(&mut self, id: u32) {
        if let Some(stream) = self.streams.get_mut(&id)
            && !stream.queued
        {
            stream.queued = true;
            self.turns.push_back(id);
            wake(&mut self.output);
        }
    }

    /// Returns whether the queue of answers is full because the other side does not read. Callers
    /// must then queue no further answers.
    fn is_answer_queue_full(&self) -> bool {
        self.answers.len() >= ANSWERS
    }

    /// Removes a stream together with its pending credit and its turn.
    fn forget(&mut self, id: u32) {
        self.streams.remove(&id);
        self.credits.retain(|(stream, _)| *stream != id);
        self.turns.retain(|stream| *stream != id);
        if self.is_idle() {
            wake(&mut self.output);
        }
    }

    /// Sends a note about the session. Drops the note if the other side does not read.
    pub fn note(&mut self, note: Bytes) {
        if !self.is_answer_queue_full() {
            self.answer(0, FrameKind::Note, 0, note);
        }
    }

    /// Opens a stream and returns its number.
    ///
    /// # Errors
    /// Fails if the session is lost, the request is too long, or too many streams are open.
    pub fn open(&mut self, request: Bytes) -> Result<u32, Broken> {
        if let Some(lost) = &self.lost {
            return Err(lost.clone());
        }
        if request.len() > MAX_PAYLOAD {
            let most = MAX_PAYLOAD >> 10;
            return Err(Broken::Failed(format!(
                "the request is longer than {most} KiB"
            )));
        }
        if self.is_answer_queue_full() {
            return Err(Broken::Failed(
                "the other side does not read from the channel".to_owned(),
            ));
        }
        let ours = self
            .streams
            .keys()
            .filter(|id| Side::of_stream(**id) == self.side);
        if ours.count() >= self.side.max_streams() {
            return Err(Broken::Failed(format!(
                "{} requests are under way with this guest's agent; try again when one has ended",
                self.side.max_streams()
            )));
        }
        let id = self.next;
        self.next = self
            .next
            .checked_add(2)
            .ok_or_else(|| Broken::Lost("all stream numbers are used".to_owned()))?;
        self.streams.insert(id, Stream::new(self.side.windows()));
        self.answer(id, FrameKind::Open, 0, request);
        Ok(id)
    }

    /// Returns whether either side has opened a stream. It may have ended since.
    fn was_opened(&self, id: u32) -> bool {
        let highest = if Side::of_stream(id) == self.side {
            self.next.saturating_sub(2)
        } else {
            self.seen
        };
        (1..=highest).contains(&id)
    }

    /// Processes a received frame of this session.
    ///
    /// # Errors
    /// Returns an error if the other side violated the protocol.
    pub fn receive(&mut self, frame: Frame) -> Result<FrameOutcome, Violation> {
        let id = frame.stream;
        let lane = usize::from(frame.lane);
        if frame.kind == FrameKind::Open {
            return self.opened(id, frame.payload);
        }

        if lane >= LANES
            || matches!(
                frame.kind,
                FrameKind::Hello | FrameKind::Welcome | FrameKind::Note
            )
        {
            return Err(Violation::Sense);
        }
        if !self.was_opened(id) {
            return Err(Violation::Stream);
        }
        let Some(stream) = self.streams.get_mut(&id) else {
            // The stream ended here while the frame was in transit.
            return Ok(FrameOutcome::Handled);
        };

        match frame.kind {
            FrameKind::Data => {
                stream.receive_data(lane, frame.payload)?;
                if stream.has_no_handle {
                    self.discard_received(id);
                }
            }
            FrameKind::Credit => {
                let mut payload = frame.payload;
                let more = payload.try_get_u32_le().map_err(|_| Violation::Sense)?;
                let lane = &mut stream.outgoing[lane];
                lane.window = lane.window.checked_add(more).ok_or(Violation::Window)?;
                self.queue_for_sending(id);
            }
            FrameKind::End => {
                stream.incoming[lane].ended = true;
                wake(&mut stream.incoming[lane].waker);
            }
            FrameKind::Close | FrameKind::Reset => {
                stream.abort(match frame.kind {
                    FrameKind::Close => Broken::Closed,
                    _ => Broken::decode(&frame.payload),
                });
                if stream.has_no_handle {
                    self.forget(id);
                }
            }
            FrameKind::Open | FrameKind::Hello | FrameKind::Welcome | FrameKind::Note => {
                return Err(Violation::Sense);
            }
        }
        Ok(FrameOutcome::Handled)
    }

    /// Processes a request of the other side to open a stream.
    fn opened(&mut self, id: u32, request: Bytes) -> Result<FrameOutcome, Violation> {
        let theirs = match self.side {
            Side::Host => Side::Guest,
            Side::Guest => Side::Host,
        };
        if id == 0 || Side::of_stream(id) != theirs || id <= self.seen {
            return Err(Violation::Stream);
        }
        // Every request causes an answer, but the other side does not read its answers.
        if self.is_answer_queue_full() {
            return Err(Violation::Answers);
        }
        self.seen = id;
        let open = self
            .streams
            .keys()
            .filter(|id| Side::of_stream(**id) == theirs)
            .count();
        if open >= theirs.max_streams() {
            let refused = Broken::Failed("too many requests are under way".to_owned());
            self.answer(id, FrameKind::Reset, 0, refused.encode());
            return Ok(FrameOutcome::Handled);
        }
        self.streams.insert(id, Stream::new(theirs.windows()));
        Ok(FrameOutcome::Opened {
            stream: id,
            request,
        })
    }

    /// Returns the next frame to send. If there is none, returns `None` and wakes `waker` when
    /// there is one.
    pub fn next_frame(&mut self, waker: &Waker) -> Option<Frame> {
        if let Some(frame) = self.answers.pop_front() {
            return Some(frame);
        }
        if let Some((id, lane)) = self.credits.pop_front()
            && let Some(stream) = self.streams.get_mut(&id)
        {
            let incoming = &mut stream.incoming[usize::from(lane)];
            let more = std::mem::take(&mut incoming.owed);
            incoming.granted += more;
            let payload = Bytes::copy_from_slice(&more.to_le_bytes());
            return Some(self.frame(id, FrameKind::Credit, lane, payload));
        }
        while let Some(id) = self.turns.pop_front() {
            let Some(stream) = self.streams.get_mut(&id) else {
                continue;
            };
            stream.queued = false;
            let Some((kind, lane, payload)) = stream.next_frame() else {
                continue;
            };
            if kind == FrameKind::Close {
                stream.abort(Broken::Closed);
                self.forget(id);
            } else {
                self.queue_for_sending(id);
            }
            return Some(self.frame(id, kind, lane, payload));
        }
        self.output = Some(waker.clone());
        None
    }

    /// Queues bytes or a message for a lane. If the queue is full, returns `None` and wakes `waker`
    /// when there is room.
    pub fn send(
        &mut self,
        id: u32,
        lane: u8,
        bytes: &Bytes,
        waker: &Waker,
    ) -> Option<Result<(), Broken>> {
        let lost = self.lost.clone();
        let Some(stream) = self.streams.get_mut(&id) else {
            return Some(Err(lost.unwrap_or(Broken::Closed)));
        };
        let sent = stream.send(lane, bytes, waker);
        if sent == Some(Ok(())) {
            self.queue_for_sending(id);
        }
        sent
    }

    /// Returns whether the lane's send queue is empty or the stream no longer exists.
    pub fn is_through(&self, id: u32, lane: u8) -> bool {
        let stream = self.streams.get(&id);
        stream.is_none_or(|stream| stream.outgoing[usize::from(lane)].queue.is_empty())
    }

    /// Ends a lane: no more data follows on it.
    pub fn end(&mut self, id: u32, lane: u8) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.outgoing[usize::from(lane)].ending = true;
            self.queue_for_sending(id);
        }
    }

    /// Closes a stream after its queued data has been sent.
    pub fn close(&mut self, id: u32) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.closing = true;
            self.queue_for_sending(id);
        }
    }

    /// Returns the position of a stream's `Open` frame among the frames that wait to be sent.
    fn unsent_open(&self, id: u32) -> Option<usize> {
        if Side::of_stream(id) != self.side {
            return None;
        }
        self.answers
            .iter()
            .rposition(|frame| frame.stream == id && frame.kind == FrameKind::Open)
    }

    /// Aborts and removes a stream. If the stream is being closed, lets it finish instead.
    pub fn abandon(&mut self, id: u32, why: Broken) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        if stream.broken.is_none() {
            if stream.closing {
                stream.has_no_handle = true;
                self.discard_received(id);
                return;
            }
            stream.abort(why.clone());
            match self.unsent_open(id) {
                // The other side has not seen the stream yet, so it needs no reset.
                Some(index) => drop(self.answers.remove(index)),
                None => self.answer(id, FrameKind::Reset, 0, why.encode()),
            }
        }
        self.forget(id);
    }

    /// Discards the data received on a stream that has no reader. This grants new credit, which the
    /// other side may need to finish sending.
    fn discard_received(&mut self, id: u32) {
        for lane in 0..LANES as u8 {
            while let Some(Ok(Some(_))) = self.take(id, lane, Waker::noop()) {}
        }
    }

    /// Takes received data from a lane: all available bytes, or one message. Returns
    /// `Some(Ok(None))` at the end of the lane. If there is no data yet, returns `None` and wakes
    /// `waker` when there is.
    pub fn take(
        &mut self,
        id: u32,
        lane: u8,
        waker: &Waker,
    ) -> Option<Result<Option<Bytes>, Broken>> {
        let lost = self.lost.clone();
        let Some(stream) = self.streams.get_mut(&id) else {
            return Some(Err(lost.unwrap_or(Broken::Closed)));
        };
        let incoming = &mut stream.incoming[usize::from(lane)];
        let Some((bytes, cost)) = incoming.pop(lane) else {
            return match &stream.broken {
                _ if incoming.ended => Some(Ok(None)),
                Some(Broken::Closed) => Some(Ok(None)),
                Some(broken) => Some(Err(broken.clone())),
                None => {
                    incoming.waker = Some(waker.clone());
                    None
                }
            };
        };
        incoming.taken += cost;
        let window = Side::of_stream(id).windows()[usize::from(lane)];
        if incoming.taken >= window / 4 && stream.broken.is_none() && !incoming.ended {
            if incoming.owed == 0 {
                self.credits.push_back((id, lane));
                wake(&mut self.output);
            }
            incoming.owed += std::mem::take(&mut incoming.taken);
        }
        Some(Ok(Some(bytes)))
    }

    /// Aborts all streams: the session is over.
    pub fn lose(&mut self, why: &Broken) {
        self.lost.get_or_insert_with(|| why.clone());
        for stream in self.streams.values_mut() {
            stream.abort(why.clone());
        }
        self.answers.clear();
        self.credits.clear();
        self.turns.clear();
    }

    /// Returns whether no stream is open.
    pub fn is_idle(&self) -> bool {
        self.streams.is_empty()
    }
}

#[cfg(test)]
mod tests;
