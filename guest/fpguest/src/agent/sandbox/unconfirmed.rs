//! The output of a command that may not have reached a client. After a restart of the gateway, the next follower begins with it.

use std::collections::VecDeque;

use fp_guest::sandbox::Frame;

/// Beyond this many bytes, the oldest frames are dropped.
const LIMIT: usize = 8 << 20;
/// Bytes that a buffered frame takes beside its payload.
const OVERHEAD: usize = 128;

pub fn cost(Frame(_, payload): &Frame) -> usize {
    payload.len() + OVERHEAD
}

/// Frames are numbered from the command's start.
#[derive(Debug, Clone, Default)]
pub struct Unconfirmed {
    /// False after a client has left on purpose. As at E2B, it then misses the output until it connects again.
    pub is_wanted: bool,
    pub frames: VecDeque<Frame>,
    /// The number of the first frame.
    pub first: u64,
    confirmed: u64,
    bytes: usize,
}

impl Unconfirmed {
    pub fn push(&mut self, frame: Frame) {
        self.bytes += cost(&frame);
        self.frames.push_back(frame);
        if !self.is_wanted {
            self.forget();
        }
        while self.bytes > LIMIT {
            self.drop_first();
        }
    }

    /// A client has the frames before `number`.
    pub fn confirm(&mut self, number: u64) {
        self.is_wanted = true;
        while self.first < number && !self.frames.is_empty() {
            self.drop_first();
        }
        self.confirmed = self.confirmed.max(number.min(self.first));
    }

    pub fn forget(&mut self) {
        self.confirm(u64::MAX);
        self.is_wanted = false;
    }

    /// True if frames were dropped that no client has.
    pub fn has_gap(&self) -> bool {
        self.confirmed < self.first
    }

    fn drop_first(&mut self) {
        if let Some(frame) = self.frames.pop_front() {
            self.bytes -= cost(&frame);
            self.first += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use fp_guest::sandbox::PayloadKind;

    use super::*;

    #[test]
    fn only_unconfirmed_output_within_the_limit_is_kept() {
        let frame = Frame(PayloadKind::Data, vec![0; LIMIT / 2 - OVERHEAD].into());
        let mut kept = Unconfirmed::default();
        let extent = |kept: &Unconfirmed| (kept.first, kept.frames.len(), kept.has_gap());

        kept.push(frame.clone());
        assert_eq!(extent(&kept), (1, 0, false));

        kept.is_wanted = true;
        (0..3).for_each(|_| kept.push(frame.clone()));
        assert_eq!(extent(&kept), (2, 2, true));

        kept.confirm(3);
        assert_eq!(extent(&kept), (3, 1, false));
    }
}
