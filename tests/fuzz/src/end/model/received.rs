//! Which received frames are violations, and what the others mean.

use guest::channel::{
    frame::{Frame, FrameKind},
    mux::{LANES, MESSAGES, Violation},
};

use super::{
    Answer, MAX_ANSWERS, Model, max_streams,
    stream::{Break, cost, opener},
};

/// Expected result of a received frame.
#[derive(Debug)]
pub enum FrameOutcome {
    Handled,
    Opened(u32),
}

impl Model {
    /// Applies a received frame and returns the expected result.
    pub fn expect(&mut self, frame: &Frame) -> Result<FrameOutcome, Violation> {
        let (id, lane, length) = (frame.stream, frame.lane, frame.payload.len());
        if frame.kind == FrameKind::Open {
            return self.expect_open(id);
        }
        let belongs_to_stream = matches!(
            frame.kind,
            FrameKind::Data
                | FrameKind::Credit
                | FrameKind::End
                | FrameKind::Close
                | FrameKind::Reset
        );
        if !belongs_to_stream || usize::from(lane) >= LANES {
            return Err(Violation::Sense);
        }
        let is_own = opener(id) == self.side;
        if id == 0 || (is_own && id >= self.next_own) || (!is_own && id > self.last_of_peer) {
            return Err(Violation::Stream);
        }
        let Some(stream) = self.streams.get_mut(&id) else {
            return Ok(FrameOutcome::Handled);
        };
        let incoming = &mut stream.incoming[usize::from(lane)];
        match frame.kind {
            FrameKind::Data if stream.broken.is_some() => {}
            FrameKind::Data => {
                if incoming.ended || (length == 0 && lane != MESSAGES) {
                    return Err(Violation::Sense);
                }
                let left = incoming.window.checked_sub(cost(lane, length));
                incoming.window = left.ok_or(Violation::Window)?;
                incoming.received += length as u64;
                if lane == MESSAGES {
                    incoming.messages.push_back(length);
                    incoming.max_messages = incoming.max_messages.max(incoming.messages.len());
                }
                if stream.abandoned {
                    stream.discard_received();
                }
            }
            FrameKind::Credit => {
                let more = frame.payload.first_chunk().ok_or(Violation::Sense)?;
                let out = &mut stream.outgoing[usize::from(lane)];
                let window = out.window as u64 + u64::from(u32::from_le_bytes(*more));
                out.window = u32::try_from(window).map_err(|_| Violation::Window)? as usize;
            }
            FrameKind::End => incoming.ended = true,
            _ => {
                let closed = frame.kind == FrameKind::Close || frame.payload.first() == Some(&0);
                let how = if closed {
                    Break::Closed
                } else {
                    Break::Aborted
                };
                stream.broken.get_or_insert(how);
                for out in &mut stream.outgoing {
                    out.queue.clear();
                }
                if stream.abandoned {
                    self.streams.remove(&id);
                }
            }
        }
        Ok(FrameOutcome::Handled)
    }

    fn expect_open(&mut self, id: u32) -> Result<FrameOutcome, Violation> {
        if id == 0 || opener(id) == self.side || id <= self.last_of_peer {
            return Err(Violation::Stream);
        }
        if self.answers.len() >= MAX_ANSWERS {
            return Err(Violation::Answers);
        }
        self.last_of_peer = id;
        if self.count_opened_by(opener(id)) >= max_streams(opener(id)) {
            self.answers.push_back(Answer::Reset(id));
            return Ok(FrameOutcome::Handled);
        }
        self.add_stream(id);
        Ok(FrameOutcome::Opened(id))
    }
}
