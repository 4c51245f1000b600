//! The *working set* of a snapshot: the memory that its guest will probably touch when it continues. It is only a hint.
//! Pages have the guest's numbers, so a set stays meaningful for later snapshots with other files. Pure.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::page_set::{PageSet, page_count, push};

/// Pages are recorded in blocks of 64 KiB. Linux maps as many around a fault, so smaller ones would be no more exact.
const BLOCK: u32 = 16;
/// Maximum size of a set: 128 MiB. An idle Debian guest touches half of that.
const MAX_PAGES: usize = 32 * 1024;
/// Pages in 2 MiB, which the host allocates at once.
const HUGE_PAGE: usize = 512;

/// Limit for [`Faults::written`]: 4 MiB. A fork that does other work has copied these pages in vain.
const MAX_WRITTEN: usize = 1024;

/// The pages on which a fork took faults in its first moments, as ascending runs.
#[derive(Debug)]
pub struct Faults {
    pub written: Vec<Range<u32>>,
    /// Includes the pages that Linux has mapped around each fault.
    pub read: Vec<Range<u32>>,
}

impl Faults {
    /// `touched` are the pages in a fork's page tables, and `private` those that it has written.
    pub fn new(touched: &[Range<u32>], private: Vec<Range<u32>>) -> Self {
        let mut read = PageSet::of(touched);
        read.remove_all(&private);
        Self {
            written: shortest(private, MAX_WRITTEN),
            read: shortest(read.runs(), MAX_PAGES),
        }
    }
}

/// Returns the shortest runs that fit into `room` pages, ascending.
fn shortest(mut runs: Vec<Range<u32>>, room: usize) -> Vec<Range<u32>> {
    runs.sort_by_key(Range::len);

    let mut chosen = PageSet::default();
    for run in runs {
        if chosen.len() + run.len() <= room {
            chosen.extend(&[run]);
        }
    }
    chosen.runs()
}

/// Two lists of ascending runs, which have no page in common.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkingSet {
    /// Pages that a guest touched right after it was loaded.
    pub first: Vec<Range<u32>>,
    /// Pages that are less certain.
    pub later: Vec<Range<u32>>,
}

impl WorkingSet {
    /// Creates a set from the ascending runs that a guest touched first, as far as they fit.
    pub fn of_first(runs: &[Range<u32>]) -> Self {
        Self {
            first: Self::default().fitting(runs),
            later: Vec::new(),
        }
    }

    /// Adds ascending runs, as far as they fit.
    pub fn add_later(&mut self, runs: &[Range<u32>]) {
        let mut later = PageSet::of(&self.later);
        later.extend(&self.fitting(runs));
        self.later = later.runs();
    }

    /// Adds memory that the guest has allocated, but may never touch again. Of a large amount, only short runs count.
    pub fn add_allocated(&mut self, mut runs: Vec<Range<u32>>) {
        if page_count(&runs) > MAX_PAGES {
            runs.retain(|run| run.len() <= HUGE_PAGE);
        }
        self.add_later(&runs);
    }

    /// Returns new blocks of `runs` for which there is room. Prefers short runs: long ones are mostly bulk data, and cost
    /// few round trips when they are fetched on demand.
    fn fitting(&self, runs: &[Range<u32>]) -> Vec<Range<u32>> {
        let mut blocks = Vec::new();
        for run in runs {
            push(
                &mut blocks,
                run.start / BLOCK * BLOCK..run.end.next_multiple_of(BLOCK),
            );
        }
        let mut new = PageSet::of(&blocks);
        new.remove_all(&self.first);
        new.remove_all(&self.later);

        shortest(new.runs(), MAX_PAGES.saturating_sub(self.pages()))
    }

    fn pages(&self) -> usize {
        page_count(&self.first) + page_count(&self.later)
    }

    /// Parses a set from JSON. `None` if it is damaged, too large, or reaches beyond a memory of `memory_pages`.
    pub fn parse(json: &[u8], memory_pages: u32) -> Option<Self> {
        let set: Self = serde_json::from_slice(json).ok()?;
        let mut runs = set.first.iter().chain(&set.later);
        let is_inside =
            runs.all(|run| !run.is_empty() && run.end <= memory_pages.next_multiple_of(BLOCK));
        (is_inside && set.pages() <= MAX_PAGES).then_some(set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_pages_are_kept_and_bulk_data_is_not() {
        let mut set = WorkingSet::of_first(&[3..4, 17..18, 1000..200_000, 300_000..300_001]);
        set.add_allocated(vec![0..40, 64..65, 1000..5000, 10_000..100_000]);

        assert_eq!(set.first, [0..32, 300_000..300_016]);
        assert_eq!(set.later, [32..48, 64..80]);
    }

    #[test]
    fn a_guest_that_touches_pages_everywhere_gets_a_bounded_set() {
        let runs: Vec<_> = (0..100_000).map(|n| n * 40..n * 40 + 1).collect();
        let mut set = WorkingSet::of_first(&runs);
        set.add_later(&runs);

        assert_eq!(set.pages(), MAX_PAGES);
        assert_eq!(
            WorkingSet::parse(&serde_json::to_vec(&set).unwrap(), 4_000_000),
            Some(set)
        );
    }

    #[test]
    fn damaged_sets_are_refused() {
        assert_eq!(WorkingSet::parse(b"", 100_000), None);
        for (start, end) in [(32, 16), (0, 50_000), (100_000, 100_016)] {
            let json = format!(r#"{{"first":[],"later":[{{"start":{start},"end":{end}}}]}}"#);
            assert_eq!(WorkingSet::parse(json.as_bytes(), 100_000), None, "{json}");
        }
    }
}
