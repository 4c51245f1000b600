//! Keeps sent bytes until the receiver has reported them, so that they can be sent again on another
//! connection.

use std::collections::VecDeque;

use bytes::Bytes;

/// Capacity above which an empty buffer is freed, in bytes.
const SMALL: usize = 4 << 10;

/// A stream of bytes whose unreported end is kept. Positions count from the start of the stream.
#[derive(Debug, Default)]
pub struct Replay {
    kept: VecDeque<u8>,
    /// Position of the first kept byte.
    start: u64,
    /// Position of the next byte to send.
    next: u64,
}

impl Replay {
    /// Appends bytes to the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.kept.extend(bytes);
    }

    /// Returns the number of kept bytes.
    pub fn kept(&self) -> usize {
        self.kept.len()
    }

    /// Returns the position after the last byte.
    pub fn end(&self) -> u64 {
        self.start + self.kept.len() as u64
    }

    /// Returns whether bytes remain to be sent.
    pub fn has_next(&self) -> bool {
        self.next < self.end()
    }

    /// Returns the next bytes to send, at most `most`.
    pub fn take_next(&mut self, most: usize) -> Option<Bytes> {
        let sent = (self.next - self.start) as usize;
        let (front, back) = self.kept.as_slices();
        let rest = match sent.checked_sub(front.len()) {
            Some(sent) => &back[sent..],
            None => &front[sent..],
        };
        let part = &rest[..rest.len().min(most)];
        self.next += part.len() as u64;
        (!part.is_empty()).then(|| Bytes::copy_from_slice(part))
    }

    /// Frees the bytes before `position`, which the receiver has. Returns `false` and changes
    /// nothing if the position is not between the first kept byte and the last sent one.
    pub fn free(&mut self, position: u64) -> bool {
        if !(self.start..=self.next).contains(&position) {
            return false;
        }
        self.kept.drain(..(position - self.start) as usize);
        self.start = position;
        if self.kept.is_empty() && self.kept.capacity() > SMALL {
            self.kept = VecDeque::new();
        }
        true
    }

    /// Frees all bytes that were sent.
    pub fn free_sent(&mut self) {
        self.free(self.next);
    }

    /// Frees the bytes before `position`, as far as they were sent on the current connection.
    pub fn free_sent_before(&mut self, position: u64) {
        self.free(position.min(self.next));
    }

    /// Sends all kept bytes again. Returns the position of the first.
    pub fn rewind(&mut self) -> u64 {
        self.next = self.start;
        self.start
    }

    /// Continues on another connection: frees the bytes before `position`, and sends from there.
    /// Returns `false` and changes nothing if this is not possible.
    pub fn resume(&mut self, position: u64) -> bool {
        let is_possible = self.free(position);
        if is_possible {
            self.next = position;
        }
        is_possible
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Push(usize),
        /// Sends at most this many bytes, which arrive.
        Send(usize),
        /// Sends at most this many bytes, which are lost with the connection.
        Lose(usize),
        Report,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0..9_000usize).prop_map(Step::Push),
            (1..9_000usize).prop_map(Step::Send),
            (1..9_000usize).prop_map(Step::Lose),
            Just(Step::Report),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn every_byte_arrives_once_and_in_order(steps in prop::collection::vec(step(), 1..60)) {
            let (mut replay, mut pushed, mut arrived) = (Replay::default(), Vec::new(), Vec::new());
            for step in steps {
                match step {
                    Step::Push(count) => {
                        let from = pushed.len();
                        pushed.extend((from..from + count).map(|at| (at % 251) as u8));
                        replay.push(&pushed[from..]);
                    }
                    Step::Send(most) => arrived.extend(replay.take_next(most).unwrap_or_default()),
                    Step::Lose(most) => {
                        replay.take_next(most);
                        prop_assert!(replay.resume(arrived.len() as u64));
                    }
                    Step::Report => {
                        prop_assert!(replay.free(arrived.len() as u64));
                        prop_assert_eq!(replay.kept(), pushed.len() - arrived.len());
                    }
                }
                prop_assert_eq!(replay.end(), pushed.len() as u64);
                prop_assert_eq!(replay.has_next(), arrived.len() < pushed.len());
            }
            while let Some(bytes) = replay.take_next(100) {
                arrived.extend(bytes);
            }
            prop_assert!(arrived == pushed);
        }
    }

    #[test]
    fn positions_that_are_not_kept_are_refused() {
        let mut replay = Replay::default();
        replay.push(b"abcdef");
        assert!(!replay.free(1), "nothing was sent yet");
        replay.take_next(4);
        assert!(replay.free(2));
        assert!(!replay.resume(1) && !replay.resume(5));
        assert!(replay.resume(3));
        assert_eq!(replay.take_next(9).unwrap(), b"def"[..]);
    }
}
