//! A second implementation of the channel's rules. The model counts streams, frames and bytes, but does not store any
//! bytes.

mod received;
mod sent;
mod stream;

use std::collections::{BTreeMap, VecDeque};

use guest::channel::{
    frame::MAX_PAYLOAD,
    mux::{GUEST_STREAMS, HOST_STREAMS, MESSAGES, Side},
};

pub use self::received::FrameOutcome;
use self::stream::{Break, Stream, opener};

/// Maximum number of queued frames that do not belong to a lane.
pub const MAX_ANSWERS: usize = 4 * HOST_STREAMS;
/// Maximum number of bytes of a lane in one frame, and maximum length of a message.
const PIECE: usize = 32 << 10;
/// Size of a lane's send queue, in bytes. A single piece may be longer.
const QUEUE: usize = 64 << 10;

/// Expected result of reading from a lane.
#[derive(Debug)]
pub enum Taken {
    Nothing,
    End,
    Broken,
    Bytes { position: u64, length: usize },
}

/// A frame that does not belong to a lane.
#[derive(Debug, PartialEq)]
enum Answer {
    /// Opens a stream. Has the stream's number and the length of the request.
    Open(u32, usize),
    /// Resets a stream.
    Reset(u32),
    /// A note of this length.
    Note(usize),
}

/// The model of one end of the channel.
pub struct Model {
    side: Side,
    streams: BTreeMap<u32, Stream>,
    /// Number of the next stream that this side opens.
    next_own: u32,
    /// Number of the last stream that the other side opened; 0 if there is none.
    last_of_peer: u32,
    /// Queued frames that do not belong to a lane.
    answers: VecDeque<Answer>,
    /// True if the session has ended.
    lost: bool,
}

/// Maximum number of open streams that `side` has opened.
fn max_streams(side: Side) -> usize {
    match side {
        Side::Host => HOST_STREAMS,
        Side::Guest => GUEST_STREAMS,
    }
}

impl Model {
    pub fn new(side: Side) -> Self {
        Self {
            side,
            streams: BTreeMap::new(),
            next_own: if side == Side::Host { 1 } else { 2 },
            last_of_peer: 0,
            answers: VecDeque::new(),
            lost: false,
        }
    }

    /// Returns the number of queued frames that do not belong to a lane.
    pub fn answers(&self) -> usize {
        self.answers.len()
    }

    /// Returns the number of the next stream that the other side may open.
    pub fn next_of_peer(&self) -> u32 {
        match self.side {
            // After the last possible stream number, the other side cannot open another stream: any number is refused.
            Side::Host => self.last_of_peer.saturating_add(2),
            Side::Guest => self.last_of_peer.saturating_add(1) | 1,
        }
    }

    /// Returns the streams that this side still holds.
    pub fn held_streams(&self) -> Vec<u32> {
        let held = self.streams.iter().filter(|(_, stream)| !stream.abandoned);
        held.map(|(id, _)| *id).collect()
    }

    /// Returns one of [`Model::held_streams`]; 0 if there are none.
    pub fn choose(&self, choice: usize) -> u32 {
        let held = self.held_streams();
        held.get(choice % held.len().max(1)).copied().unwrap_or(0)
    }

    /// Returns the position of the next byte that will be received on a lane.
    pub fn receive_position(&self, id: u32, lane: u8) -> u64 {
        let stream = self.streams.get(&id);
        let lane = stream.and_then(|stream| stream.incoming.get(usize::from(lane)));
        lane.map_or(0, |lane| lane.received)
    }

    /// Returns the position of the next byte that will be queued on a lane.
    pub fn send_position(&self, id: u32, lane: u8) -> u64 {
        let stream = self.streams.get(&id);
        stream.map_or(0, |stream| stream.outgoing[usize::from(lane)].queued)
    }

    fn add_stream(&mut self, id: u32) {
        self.streams.insert(id, Stream::new(id));
    }

    fn count_opened_by(&self, side: Side) -> usize {
        let all = self.streams.keys();
        all.filter(|id| opener(**id) == side).count()
    }

    /// Opens a stream with a request of this length. Returns the stream's number, or `None` if this must be refused.
    pub fn open(&mut self, length: usize) -> Option<u32> {
        let refused = self.lost
            || length > MAX_PAYLOAD
            || self.answers.len() >= MAX_ANSWERS
            || self.count_opened_by(self.side) >= max_streams(self.side);
        if refused {
            return None;
        }
        let id = self.next_own;
        self.next_own += 2;
        self.add_stream(id);
        self.answers.push_back(Answer::Open(id, length));
        Some(id)
    }

    pub fn note(&mut self, note: &[u8]) {
        if self.answers.len() < MAX_ANSWERS {
            self.answers.push_back(Answer::Note(note.len()));
        }
    }

    /// Queues data. Returns true if the data is queued, false if the stream is broken or does not accept the data, and
    /// `None` if the queue is full.
    pub fn send(&mut self, id: u32, lane: u8, length: usize) -> Option<bool> {
        let Some(stream) = self.streams.get_mut(&id) else {
            return Some(false);
        };
        let out = &mut stream.outgoing[usize::from(lane)];
        let too_long = lane == MESSAGES && length > PIECE;
        if stream.broken.is_some() || too_long || out.ending {
            return Some(false);
        }
        let waiting: usize = out.queue.iter().sum();
        if waiting > 0 && waiting + length > QUEUE {
            return None;
        }
        out.queue.push_back(length);
        out.queued += length as u64;
        stream.max_queued = stream.max_queued.max(out.queue.len());
        Some(true)
    }

    pub fn end(&mut self, id: u32, lane: u8) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.outgoing[usize::from(lane)].ending = true;
        }
    }

    pub fn close(&mut self, id: u32) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.closing = true;
        }
    }

    /// Gives up a stream. If it was closed, its queued data is still sent; otherwise the stream is reset.
    pub fn abandon(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        if stream.broken.is_none() {
            if stream.closing {
                stream.abandoned = true;
                stream.discard_received();
                return;
            }
            let is_open = |answer: &Answer| matches!(answer, Answer::Open(of, _) if *of == id);
            let unsent = (opener(id) == self.side)
                .then(|| self.answers.iter().rposition(is_open))
                .flatten();
            match unsent {
                Some(position) => drop(self.answers.remove(position)),
                None => self.answers.push_back(Answer::Reset(id)),
            }
        }
        self.streams.remove(&id);
    }

    /// Returns the result that [`Model::take`] would have.
    pub fn peek(&self, id: u32, lane: u8) -> Taken {
        let Some(stream) = self.streams.get(&id) else {
            return Taken::Broken;
        };
        let incoming = &stream.incoming[usize::from(lane)];
        let (position, all) = (
            incoming.taken,
            (incoming.received - incoming.taken) as usize,
        );
        match (incoming.messages.front(), stream.broken) {
            (Some(length), _) => Taken::Bytes {
                position,
                length: *length,
            },
            (None, _) if all > 0 => Taken::Bytes {
                position,
                length: all,
            },
            _ if incoming.ended => Taken::End,
            (None, Some(Break::Closed)) => Taken::End,
            (None, Some(Break::Aborted)) => Taken::Broken,
            (None, None) => Taken::Nothing,
        }
    }

    /// Reads from a lane and returns the expected result.
    pub fn take(&mut self, id: u32, lane: u8) -> Taken {
        let taken = self.peek(id, lane);
        if let (Taken::Bytes { length, .. }, Some(stream)) = (&taken, self.streams.get_mut(&id)) {
            let incoming = &mut stream.incoming[usize::from(lane)];
            incoming.taken += *length as u64;
            incoming.messages.pop_front();
        }
        taken
    }

    /// Ends the session. Received data can still be read.
    pub fn lose(&mut self) {
        self.lost = true;
        self.answers.clear();
        for stream in self.streams.values_mut() {
            stream.broken.get_or_insert(Break::Aborted);
            for out in &mut stream.outgoing {
                out.queue.clear();
            }
        }
    }

    /// Maximum memory of this end, in bytes. Buffers may have twice the size of their content, and lists keep the
    /// memory of their maximum length.
    pub fn max_memory(&self) -> isize {
        let answers: usize = self
            .answers
            .iter()
            .map(|answer| match answer {
                Answer::Open(_, length) | Answer::Note(length) => *length,
                Answer::Reset(_) => 64,
            })
            .sum();
        let streams: usize = self.streams.values().map(Stream::max_memory).sum();
        (answers + streams + (512 << 10)) as isize
    }
}
