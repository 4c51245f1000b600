//! Which frames this end may send, and which it must send.

use guest::channel::{
    frame::{Frame, FrameKind},
    mux::MESSAGES,
};

use super::{
    Answer, Model, PIECE,
    stream::{MESSAGE_COST, cost, windows},
};
use crate::pattern;

impl Model {
    /// Checks that this side was allowed to send a frame, and applies the frame.
    pub fn sent(&mut self, frame: &Frame) {
        let (id, lane, length) = (frame.stream, frame.lane, frame.payload.len());
        let answer = match frame.kind {
            FrameKind::Open => Some(Answer::Open(id, length)),
            FrameKind::Reset => Some(Answer::Reset(id)),
            FrameKind::Note => Some(Answer::Note(length)),
            _ => None,
        };
        if answer.is_some() {
            assert_eq!(self.answers.pop_front(), answer);
            return;
        }
        let Some(stream) = self.streams.get_mut(&id) else {
            panic!(
                "{:?} was sent for stream {id}, which does not exist",
                frame.kind
            );
        };
        let (out, incoming) = (
            &mut stream.outgoing[usize::from(lane)],
            &mut stream.incoming[usize::from(lane)],
        );
        match frame.kind {
            FrameKind::Credit => {
                let more = frame
                    .payload
                    .first_chunk()
                    .map_or(0, |more| u32::from_le_bytes(*more));
                incoming.window += more as usize;
                let kept: usize = incoming
                    .messages
                    .iter()
                    .map(|length| length + MESSAGE_COST)
                    .sum();
                let kept = if lane == MESSAGES {
                    kept
                } else {
                    (incoming.received - incoming.taken) as usize
                };
                assert!(more > 0 && incoming.window + kept <= windows(id)[usize::from(lane)]);
            }
            FrameKind::Data => {
                assert!(stream.broken.is_none() && length <= PIECE);
                let key = pattern::key(0, id, lane);
                assert!(
                    pattern::is_at(key, out.sent, &frame.payload),
                    "the frame has other bytes than were queued"
                );
                out.sent += length as u64;
                let left = out.window.checked_sub(cost(lane, length));
                let Some(left) = left else {
                    panic!("more bytes were sent than the other side's window allows");
                };
                out.window = left;
                let first = out.queue.front_mut();
                let Some(first) = first.filter(|first| **first >= length) else {
                    panic!("a frame has bytes of two queued pieces");
                };
                *first -= length;
                if *first == 0 {
                    out.queue.pop_front();
                } else {
                    assert_ne!(lane, MESSAGES, "a message was split");
                }
            }
            FrameKind::End => {
                assert!(stream.broken.is_none() && out.queue.is_empty());
                assert!(out.ending && !out.ended);
                out.ended = true;
            }
            FrameKind::Close => {
                assert!(stream.broken.is_none() && stream.closing);
                assert!(stream.outgoing.iter().all(|out| out.queue.is_empty()));
                self.streams.remove(&id);
            }
            _ => panic!("{:?} must not be sent", frame.kind),
        }
    }

    /// Checks that this side is allowed to send nothing now.
    pub fn check_nothing_to_send(&self) {
        assert!(
            self.lost || self.answers.is_empty(),
            "answers were not sent"
        );
        for (id, stream) in self
            .streams
            .iter()
            .filter(|(_, stream)| stream.broken.is_none())
        {
            for (lane, out) in stream.outgoing.iter().enumerate() {
                let due = match out.queue.front() {
                    Some(first) if lane == usize::from(MESSAGES) => {
                        first + MESSAGE_COST <= out.window
                    }
                    Some(_) => out.window > 0,
                    None => out.ending && !out.ended,
                };
                assert!(
                    !due,
                    "lane {lane} of stream {id} has data that could be sent"
                );
            }
            let all_sent = stream.outgoing.iter().all(|out| out.queue.is_empty());
            assert!(
                !(stream.closing && all_sent),
                "stream {id} should have been closed"
            );
        }
    }
}
