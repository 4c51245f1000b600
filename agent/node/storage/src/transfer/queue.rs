//! The ranges of a file that are still to be fetched. Several lanes take segments from the queue, so faster lanes take
//! more. A lane that fails returns the rest of its segment for the others. Pure.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::{collections::VecDeque, ops::Range};

/// Maximum size of a segment in bytes, including holes.
const SEGMENT: u64 = 4 << 20;
/// Maximum number of ranges in a segment.
const MAX_RANGES: usize = 1024;

/// Ranges that are requested together, ascending.
pub type Segment = Vec<Range<u64>>;

pub fn bytes_of(segment: &Segment) -> u64 {
    segment.iter().map(|range| range.end - range.start).sum()
}

/// Joins ascending ranges that touch. A sender does so too, and its answer must lie within one requested range.
pub fn join_adjacent(ranges: &mut Vec<Range<u64>>) {
    ranges.dedup_by(|next, last| {
        let is_adjacent = last.end == next.start;
        if is_adjacent {
            last.end = next.end;
        }
        is_adjacent
    });
}

/// Segments that no lane has taken.
#[derive(Debug, Default)]
pub struct Queue {
    waiting: VecDeque<Segment>,
}

impl Queue {
    /// Creates the queue from ascending ranges.
    pub fn of(ranges: &[Range<u64>]) -> Self {
        let mut waiting = VecDeque::new();
        let mut segment = Segment::new();
        let mut bytes = 0;
        for range in ranges {
            let mut from = range.start;
            while from < range.end {
                let to = range.end.min(from + (SEGMENT - bytes));
                segment.push(from..to);
                bytes += to - from;
                from = to;
                if bytes == SEGMENT || segment.len() == MAX_RANGES {
                    waiting.push_back(std::mem::take(&mut segment));
                    bytes = 0;
                }
            }
        }
        if !segment.is_empty() {
            waiting.push_back(segment);
        }
        Self { waiting }
    }

    /// Takes the next segment.
    pub fn take(&mut self) -> Option<Segment> {
        self.waiting.pop_front()
    }

    /// Takes at most `bytes` of the next segment.
    pub fn take_up_to(&mut self, bytes: u64) -> Option<Segment> {
        let whole = self.take()?;
        let mut left = bytes;
        let mut taken = Segment::new();
        for range in &whole {
            let length = left.min(range.end - range.start);
            taken.extend((length > 0).then(|| range.start..range.start + length));
            left -= length;
        }

        self.give_back(&whole, taken.last()?.end);
        Some(taken)
    }

    /// Takes up to `count` segments as one, as far as they continue each other without a gap.
    pub fn take_joined(&mut self, count: usize) -> Option<Segment> {
        let mut segment = self.take()?;
        for _ in 1..count {
            match (segment.last_mut(), self.waiting.front().map(Vec::as_slice)) {
                (Some(last), Some([next])) if last.end == next.start => last.end = next.end,
                _ => break,
            }
            self.waiting.pop_front();
        }
        Some(segment)
    }

    /// Returns the rest of a segment: everything beyond the offset `got`.
    pub fn give_back(&mut self, segment: &Segment, got: u64) {
        let rest: Segment = segment
            .iter()
            .map(|range| range.start.max(got)..range.end)
            .filter(|range| !range.is_empty())
            .collect();
        if !rest.is_empty() {
            self.waiting.push_front(rest);
        }
    }

    /// Removes a range that another task fetches.
    pub fn leave_out(&mut self, taken: &Range<u64>) {
        for segment in &mut self.waiting {
            if overlaps(segment, taken) {
                let pieces = std::mem::take(segment).into_iter().flat_map(|range| {
                    let before = range.start..range.end.min(taken.start);
                    let after = range.start.max(taken.end)..range.end;
                    [before, after]
                });
                *segment = pieces.filter(|range| !range.is_empty()).collect();
            }
        }
        self.waiting.retain(|segment| !segment.is_empty());
    }

    /// Moves the segments that overlap `needed` to the front.
    pub fn prefer(&mut self, needed: &Range<u64>) {
        self.waiting
            .make_contiguous()
            .sort_by_key(|segment| !overlaps(segment, needed));
    }

    /// True if no segments are left.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

fn overlaps(segment: &Segment, other: &Range<u64>) -> bool {
    segment
        .iter()
        .any(|range| range.start < other.end && other.start < range.end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn joined_segments_end_at_a_gap() {
        let mut queue = Queue::of(&[0..4 * SEGMENT, 5 * SEGMENT..6 * SEGMENT]);
        let taken: Vec<_> = std::iter::from_fn(|| queue.take_joined(3))
            .flatten()
            .collect();
        assert_eq!(
            taken,
            [
                0..3 * SEGMENT,
                3 * SEGMENT..4 * SEGMENT,
                5 * SEGMENT..6 * SEGMENT
            ]
        );
    }

    proptest! {
        #[test]
        fn every_byte_is_asked_for_until_somebody_got_it(
            cuts in proptest::collection::btree_set(0..40 * SEGMENT, 0..30),
            breaks in proptest::collection::vec(0..41 * SEGMENT, 0..20),
        ) {
            let cuts: Vec<u64> = cuts.into_iter().collect();
            let ranges: Vec<_> = cuts.as_chunks::<2>().0.iter().map(|&[start, end]| start..end).collect();
            let mut queue = Queue::of(&ranges);
            let (mut got, mut breaks) = (Vec::new(), breaks.into_iter());
            while let Some(segment) = queue.take() {
                let bytes: u64 = segment.iter().map(|range| range.end - range.start).sum();
                prop_assert!(bytes <= SEGMENT && segment.len() <= MAX_RANGES);
                let until = breaks.next().unwrap_or(u64::MAX);
                queue.give_back(&segment, until);
                let had = segment.iter().map(|range| range.start..range.end.min(until));
                got.extend(had.filter(|range| !range.is_empty()));
            }
            got.sort_by_key(|range| range.start);
            let mut joined: Vec<Range<u64>> = Vec::new();
            for range in got {
                match joined.last_mut() {
                    Some(last) if last.end == range.start => last.end = range.end,
                    _ => joined.push(range),
                }
            }
            prop_assert_eq!(joined, ranges);
        }
    }

    proptest! {
        #[test]
        fn what_is_left_out_is_asked_for_by_nobody(
            from in 0..30 * SEGMENT,
            length in 1..20 * SEGMENT,
        ) {
            let mut queue = Queue::of(&[0..9 * SEGMENT, 10 * SEGMENT..20 * SEGMENT]);
            let out = from..from + length;
            queue.leave_out(&out);
            let is_wanted = |at: u64| at < 20 * SEGMENT && !(9 * SEGMENT..10 * SEGMENT).contains(&at);
            let left: Vec<_> = std::iter::from_fn(|| queue.take()).flatten().collect();
            let bytes: u64 = left.iter().map(|range| range.end - range.start).sum();
            let both = |wanted: Range<u64>| {
                wanted.end.min(out.end).saturating_sub(wanted.start.max(out.start))
            };
            let taken = both(0..9 * SEGMENT) + both(10 * SEGMENT..20 * SEGMENT);
            prop_assert_eq!(bytes, 19 * SEGMENT - taken);
            prop_assert!(left.iter().all(|range| is_wanted(range.start) && !out.contains(&range.start)));
        }
    }

    #[test]
    fn preferred_segments_come_first() {
        let mut queue = Queue::of(&[0..2 * SEGMENT, 3 * SEGMENT..5 * SEGMENT]);
        queue.prefer(&(3 * SEGMENT..3 * SEGMENT + 1));
        let segments = std::iter::from_fn(|| queue.take());
        assert!(
            segments
                .map(|segment| segment[0].start / SEGMENT)
                .eq([3, 0, 1, 4])
        );
    }

    #[test]
    fn many_small_ranges_are_asked_for_in_turns() {
        let ranges: Vec<_> = (0..3 * MAX_RANGES as u64)
            .map(|n| 2 * n..2 * n + 1)
            .collect();
        let mut queue = Queue::of(&ranges);
        let segments = std::iter::from_fn(|| queue.take());
        assert!(segments.map(|segment| segment.len()).eq([MAX_RANGES; 3]));
    }
}
