//! Connects both ends of the channel and lets them act in any order. No data is lost in between. Neither end may report
//! a violation, and data must arrive in order. At the end, both sides continue until neither makes progress. Then all
//! data of streams that were not aborted must have arrived. An operation that has to wait is not repeated until its
//! waker is called, so a missing wakeup is detected as well.

mod wakers;

use std::{collections::VecDeque, task::Waker};

use bytes::Bytes;
use guest::channel::{
    frame::Frame,
    mux::{Broken, FrameOutcome, LANES, MESSAGES, Mux, Side},
};

use self::wakers::Bell;
use crate::{input::Input, pattern};

/// Maximum number of streams. Keeps the number of queued answers below its limit.
const MAX_STREAMS: usize = 400;
/// Maximum length of a message, in bytes.
const MAX_MESSAGE: usize = 32 << 10;
/// Maximum number of rounds until both sides are idle. Each round makes some progress, such as moving a window.
const MAX_ROUNDS: usize = 100_000;

pub fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let mut pair = Pair::new();
    while !input.is_empty() {
        pair.step(&mut input);
    }
    pair.settle();
    pair.check();
}

/// One direction of a lane.
#[derive(Default)]
struct Lane {
    /// Length of the data that waits for room in the send queue.
    piece: Option<usize>,
    room: Bell,
    sent: u64,
    ended: bool,
    /// Number of bytes that the receiver has taken.
    taken: u64,
    /// Lengths of the messages that were sent and not taken yet.
    messages: VecDeque<usize>,
    at_end: bool,
    came: Bell,
}

/// One side of a stream.
#[derive(Default)]
struct Half {
    /// True while this side uses the stream.
    is_held: bool,
    was_held: bool,
    closed: bool,
    abandoned: bool,
    /// The lanes on which this side sends.
    lanes: [Lane; LANES],
}

struct Joint {
    id: u32,
    halves: [Half; 2],
}

struct End {
    mux: Mux,
    output: Bell,
    /// Frames that the other end has not received yet.
    frames: VecDeque<Frame>,
}

struct Pair {
    ends: [End; 2],
    streams: Vec<Joint>,
}

impl Pair {
    fn new() -> Self {
        let ends = [Side::Host, Side::Guest].map(|side| End {
            mux: Mux::new(side, 9),
            output: Bell::default(),
            frames: VecDeque::new(),
        });
        Self {
            ends,
            streams: Vec::new(),
        }
    }

    fn step(&mut self, input: &mut Input<'_>) {
        let action = input.u8();
        let side = usize::from(action >> 7);
        match action % 12 {
            0 => self.open(side),
            1..=3 => {
                let (at, lane) = (input.below(self.streams.len()), input.below(LANES));
                let length = input.length();
                self.send(side, at, lane, length);
            }
            4 | 5 => {
                let (at, lane) = (input.below(self.streams.len()), input.below(LANES));
                self.take(side, at, lane);
            }
            6 => {
                let (at, lane) = (input.below(self.streams.len()), input.below(LANES));
                self.end(side, at, lane);
            }
            7 => {
                let at = input.below(self.streams.len());
                self.close(side, at);
            }
            8 => {
                let (at, sure) = (input.below(self.streams.len()), input.u8());
                // Only some inputs abort streams, because most checks apply to streams that are not aborted.
                if sure % 4 == 3 {
                    self.abandon(side, at);
                }
            }
            9 | 10 => {
                for _ in 0..=input.below(32) {
                    self.speak(side);
                }
            }
            _ => {
                for _ in 0..=input.below(32) {
                    self.listen(side);
                }
            }
        }
    }

    fn open(&mut self, side: usize) {
        if self.streams.len() >= MAX_STREAMS {
            return;
        }
        // Opening a stream fails if there are too many.
        let Ok(id) = self.ends[side]
            .mux
            .open(Bytes::from_static(pattern::at(1, 0, 9)))
        else {
            return;
        };
        let mut halves = <[Half; 2]>::default();
        (halves[side].is_held, halves[side].was_held) = (true, true);
        self.streams.push(Joint { id, halves });
    }

    /// Returns the stream's number if this side still uses the stream.
    fn held(&self, side: usize, at: usize) -> Option<u32> {
        let joint = self.streams.get(at)?;
        joint.halves[side].is_held.then_some(joint.id)
    }

    fn send(&mut self, side: usize, at: usize, lane: usize, length: usize) {
        let Some(id) = self.held(side, at) else {
            return;
        };
        let is_message = lane == usize::from(MESSAGES);
        // Streams that the guest opened have only a message lane.
        if (id % 2 == 0 || length == 0) && !is_message {
            return;
        }
        let most = if is_message { MAX_MESSAGE } else { 64 << 10 };
        let half = &mut self.streams[at].halves[side].lanes[lane];
        if half.piece.is_none() && !half.ended {
            half.piece = Some(length.min(most));
            self.resume(side, at, lane);
        }
    }

    /// Tries to queue the waiting data. Returns true if there was progress.
    fn resume(&mut self, side: usize, at: usize, lane: usize) -> bool {
        let Some(id) = self.held(side, at) else {
            return false;
        };
        let half = &mut self.streams[at].halves[side].lanes[lane];
        let length = match half.piece {
            Some(length) if half.room.is_rung() => length,
            _ => return false,
        };
        let key = pattern::key(side as u8, id, lane as u8);
        let piece = Bytes::from_static(pattern::at(key, half.sent, length));
        let (waker, mux) = (half.room.waker(), &mut self.ends[side].mux);
        match mux.send(id, lane as u8, &piece, &waker) {
            None => return false,
            Some(Ok(())) => {
                half.sent += length as u64;
                if lane == usize::from(MESSAGES) {
                    half.messages.push_back(length);
                }
            }
            // The other side has closed or aborted the stream.
            Some(Err(_)) => {}
        }
        half.piece = None;
        half.room.ring();
        true
    }

    /// Reads data from the other side. Returns true if there was progress.
    fn take(&mut self, side: usize, at: usize, lane: usize) -> bool {
        let Some(id) = self.held(side, at) else {
            return false;
        };
        let half = &mut self.streams[at].halves[1 - side].lanes[lane];
        if half.at_end || !half.came.is_rung() {
            return false;
        }
        let waker = half.came.waker();
        match self.ends[side].mux.take(id, lane as u8, &waker) {
            None => return false,
            Some(Ok(Some(bytes))) => {
                let key = pattern::key(1 - side as u8, id, lane as u8);
                assert!(
                    pattern::is_at(key, half.taken, &bytes),
                    "other bytes were received than were sent"
                );
                half.taken += bytes.len() as u64;
                assert!(
                    half.taken <= half.sent,
                    "more bytes were received than were sent"
                );
                if lane == usize::from(MESSAGES) {
                    assert_eq!(half.messages.pop_front(), Some(bytes.len()));
                }
            }
            Some(Ok(None) | Err(_)) => half.at_end = true,
        }
        half.came.ring();
        true
    }

    fn end(&mut self, side: usize, at: usize, lane: usize) {
        let Some(id) = self.held(side, at) else {
            return;
        };
        let half = &mut self.streams[at].halves[side].lanes[lane];
        if half.piece.is_none() {
            half.ended = true;
            self.ends[side].mux.end(id, lane as u8);
        }
    }

    /// Closes a stream. Data that still waits for room in the send queue is not sent.
    fn close(&mut self, side: usize, at: usize) {
        let Some(id) = self.held(side, at) else {
            return;
        };
        self.ends[side].mux.close(id);
        self.ends[side].mux.abandon(id, Broken::Cancelled);
        let half = &mut self.streams[at].halves[side];
        (half.closed, half.is_held) = (true, false);
    }

    fn abandon(&mut self, side: usize, at: usize) {
        let Some(id) = self.held(side, at) else {
            return;
        };
        self.ends[side].mux.abandon(id, Broken::Cancelled);
        let half = &mut self.streams[at].halves[side];
        (half.abandoned, half.is_held) = (true, false);
    }

    /// Sends the next frame of a side, unless the side has to wait for its waker. Returns true if a frame was sent.
    fn speak(&mut self, side: usize) -> bool {
        let end = &mut self.ends[side];
        if !end.output.is_rung() {
            return false;
        }
        let Some(frame) = end.mux.next_frame(&end.output.waker()) else {
            return false;
        };
        end.output.ring();
        end.frames.push_back(frame);
        true
    }

    /// Lets a side receive the next frame. Returns true if there was one.
    fn listen(&mut self, side: usize) -> bool {
        let Some(frame) = self.ends[1 - side].frames.pop_front() else {
            return false;
        };
        match self.ends[side].mux.receive(frame) {
            Ok(FrameOutcome::Handled) => {}
            Ok(FrameOutcome::Opened { stream, request }) => {
                assert_eq!(request, pattern::at(1, 0, 9));
                let joint = self.streams.iter_mut().find(|joint| joint.id == stream);
                let Some(joint) = joint else {
                    panic!("stream {stream} was never opened by the other side")
                };
                let half = &mut joint.halves[side];
                assert!(!half.was_held, "stream {stream} was opened twice");
                (half.is_held, half.was_held) = (true, true);
            }
            Err(violation) => panic!("one of two correct ends reports a violation: {violation}"),
        }
        true
    }

    /// Lets both sides continue until neither makes progress.
    fn settle(&mut self) {
        for _ in 0..MAX_ROUNDS {
            let mut moved = false;
            for side in [0, 1] {
                while self.speak(side) {
                    moved = true;
                }
                while self.listen(side) {
                    moved = true;
                }
                for at in 0..self.streams.len() {
                    for lane in 0..LANES {
                        moved |= self.resume(side, at, lane);
                        moved |= self.take(side, at, lane);
                    }
                }
            }
            if !moved {
                return;
            }
        }
        panic!("the two sides did not become idle");
    }

    fn check(&mut self) {
        for side in [0, 1] {
            assert!(
                self.ends[side].mux.next_frame(Waker::noop()).is_none(),
                "the waker was not called for a frame"
            );
            for joint in &self.streams {
                let (near, far) = (&joint.halves[side], &joint.halves[1 - side]);
                if !near.was_held || !far.was_held || near.abandoned || far.abandoned || far.closed
                {
                    continue;
                }
                for (number, lane) in near.lanes.iter().enumerate() {
                    let (id, sent, taken) = (joint.id, lane.sent, lane.taken);
                    assert!(
                        near.closed || lane.piece.is_none(),
                        "lane {number} of stream {id} waits forever"
                    );
                    assert!(
                        sent == taken && lane.messages.is_empty(),
                        "lane {number} of stream {id}: {taken} of {sent} bytes were received"
                    );
                    assert_eq!(
                        lane.at_end,
                        lane.ended || near.closed,
                        "the end of lane {number} of stream {id} was not reported correctly"
                    );
                }
            }
        }
        self.check_ends();
    }

    /// Aborts all streams and checks that neither side still stores one.
    fn check_ends(&mut self) {
        for at in 0..self.streams.len() {
            self.abandon(0, at);
            self.abandon(1, at);
        }
        self.settle();
        for end in &self.ends {
            assert!(end.mux.is_idle(), "a stream remains after all were aborted");
        }
    }
}
