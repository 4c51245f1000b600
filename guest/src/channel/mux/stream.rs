//! One stream: the queues and flow control windows of its lanes.

use std::{collections::VecDeque, task::Waker};

use bytes::{Bytes, BytesMut};

use super::{
    errors::{Broken, Violation},
    limits::{LANES, MESSAGES},
};
use crate::channel::frame::FrameKind;

/// Flow control cost of a message in addition to its length, in bytes.
pub(super) const MESSAGE_COST: u32 = 64;
/// The largest part of a lane's data in one frame, in bytes. Small enough that streams take turns
/// often.
pub(super) const PIECE: usize = 32 << 10;
/// Size of a lane's send queue in bytes. Senders wait while the queue is full.
pub(super) const QUEUE: usize = 64 << 10;

/// The sending half of a lane.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    pub(super) window: u32,
    pub(super) queue: VecDeque<Bytes>,
    /// Number of bytes in `queue`.
    queued: usize,
    /// True after the last data was queued. The end is sent when the queue is empty.
    pub(super) ending: bool,
    /// True after the end was sent.
    ended: bool,
    waker: Option<Waker>,
}

/// The receiving half of a lane.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    /// Number of bytes that the other side may still send.
    pub(super) granted: u32,
    /// Number of bytes taken by the reader but not yet added to `owed`.
    pub(super) taken: u32,
    /// Number of bytes that the next credit frame grants.
    pub(super) owed: u32,
    bytes: BytesMut,
    messages: VecDeque<Bytes>,
    pub(super) ended: bool,
    pub(super) waker: Option<Waker>,
}

impl Incoming {
    /// Takes all received bytes of a byte lane, or one message. Returns them with their flow
    /// control cost.
    pub(super) fn pop(&mut self, lane: u8) -> Option<(Bytes, u32)> {
        if lane == MESSAGES {
            let message = self.messages.pop_front()?;
            let cost = message_cost(&message);
            return Some((message, cost));
        }
        if self.bytes.is_empty() {
            return None;
        }
        // Take the whole buffer, so that an empty lane uses no memory.
        let bytes = std::mem::take(&mut self.bytes).freeze();
        let cost = bytes.len() as u32;
        Some((bytes, cost))
    }
}

/// One stream on this side.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) outgoing: [Outgoing; LANES],
    pub(super) incoming: [Incoming; LANES],
    /// True once the stream is to be closed after all queued data was sent.
    pub(super) closing: bool,
    /// True once no handle to this stream is left on this side.
    pub(super) has_no_handle: bool,
    pub(super) broken: Option<Broken>,
    /// True while the stream waits for its turn to send.
    pub(super) queued: bool,
}

impl Stream {
    /// Creates a stream with the initial windows of its lanes.
    pub(super) fn new(windows: [u32; LANES]) -> Self {
        Self {
            outgoing: windows.map(|window| Outgoing {
                window,
                ..Outgoing::default()
            }),
            incoming: windows.map(|granted| Incoming {
                granted,
                ..Incoming::default()
            }),
            closing: false,
            has_no_handle: false,
            broken: None,
            queued: false,
        }
    }

    fn wake_all(&mut self) {
        for lane in &mut self.outgoing {
            wake(&mut lane.waker);
        }
        for lane in &mut self.incoming {
            wake(&mut lane.waker);
        }
    }

    /// Aborts the stream. Discards data that was not sent yet, and keeps received data.
    pub(super) fn abort(&mut self, broken: Broken) {
        if self.broken.is_none() {
            self.broken = Some(broken);
        }
        for lane in &mut self.outgoing {
            lane.queue.clear();
            lane.queued = 0;
        }
        self.wake_all();
    }

    /// Queues bytes or a message for a lane. If the queue is full, returns `None` and wakes `waker`
    /// when there is room.
    pub(super) fn send(
        &mut self,
        lane: u8,
        bytes: &Bytes,
        waker: &Waker,
    ) -> Option<Result<(), Broken>> {
        if let Some(broken) = &self.broken {
            return Some(Err(broken.clone()));
        }
        if lane == MESSAGES && bytes.len() > PIECE {
            return Some(Err(Broken::Failed("a message is too long".to_owned())));
        }
        let out = &mut self.outgoing[usize::from(lane)];
        if out.ending {
            return Some(Err(Broken::Closed));
        }
        if out.queued > 0 && out.queued + bytes.len() > QUEUE {
            out.waker = Some(waker.clone());
            return None;
        }
        out.queued += bytes.len();
        out.queue.push_back(bytes.clone());
        Some(Ok(()))
    }

    /// Stores received data for the reader of a lane.
    pub(super) fn receive_data(&mut self, lane: usize, payload: Bytes) -> Result<(), Violation> {
        if self.broken.is_some() {
            return Ok(());
        }
        let incoming = &mut self.incoming[lane];
        let is_message = lane == usize::from(MESSAGES);
        if incoming.ended || (payload.is_empty() && !is_message) {
            return Err(Violation::Sense);
        }

        let cost = if is_message {
            message_cost(&payload)
        } else {
            payload.len() as u32
        };
        incoming.granted = incoming
            .granted
            .checked_sub(cost)
            .ok_or(Violation::Window)?;

        if is_message {
            incoming.messages.push_back(payload);
        } else {
            incoming.bytes.extend_from_slice(&payload);
        }
        wake(&mut incoming.waker);
        Ok(())
    }

    /// Returns the next frame that the stream may send: its kind, lane and payload.
    pub(super) fn next_frame(&mut self) -> Option<(FrameKind, u8, Bytes)> {
        if self.broken.is_some() {
            return None;
        }

        // Messages go first: they are few and describe the data that follows.
        for lane in [3, 0, 1, 2] {
            let out = &mut self.outgoing[lane];
            let number = lane as u8;
            let Some(first) = out.queue.front_mut() else {
                if out.ending && !out.ended {
                    out.ended = true;
                    return Some((FrameKind::End, number, Bytes::new()));
                }
                continue;
            };

            let payload = if number == MESSAGES {
                let cost = message_cost(first);
                if cost > out.window {
                    continue;
                }
                out.window -= cost;
                out.queue.pop_front()?
            } else {
                let most = first.len().min(PIECE).min(out.window as usize);
                if most == 0 {
                    continue;
                }
                out.window -= most as u32;
                let piece = first.split_to(most);
                if first.is_empty() {
                    out.queue.pop_front();
                }
                piece
            };

            out.queued -= payload.len();
            wake(&mut out.waker);
            return Some((FrameKind::Data, number, payload));
        }

        let all_sent = self.outgoing.iter().all(|out| out.queue.is_empty());
        (self.closing && all_sent).then(|| (FrameKind::Close, 0, Bytes::new()))
    }
}

/// Wakes a waiting task, if there is one.
pub(super) fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// Returns the part of the window that a message uses.
fn message_cost(message: &[u8]) -> u32 {
    message.len() as u32 + MESSAGE_COST
}
