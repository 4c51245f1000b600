//! Sets of guest memory pages: as a bitmap, and as ascending *runs* of adjacent pages. Pure.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::ops::Range;

/// A set of page numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PageSet {
    words: Vec<u64>,
    count: usize,
}

impl PageSet {
    /// The set of all pages of the given ranges.
    pub fn of(runs: &[Range<u32>]) -> Self {
        let mut set = Self::default();
        set.extend(runs);
        set
    }

    /// Number of pages in the set.
    pub fn len(&self) -> usize {
        self.count
    }

    /// True if the set has no pages.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// True if the set contains `page`.
    pub fn contains(&self, page: u32) -> bool {
        self.words
            .get(page as usize / 64)
            .is_some_and(|word| word >> (page % 64) & 1 == 1)
    }

    /// Adds all pages of the given ranges.
    pub fn extend(&mut self, runs: &[Range<u32>]) {
        for (word, bits) in runs.iter().flat_map(masks) {
            if word >= self.words.len() {
                self.words.resize(word + 1, 0);
            }
            self.count += (bits & !self.words[word]).count_ones() as usize;
            self.words[word] |= bits;
        }
    }

    /// Removes all pages of the given ranges.
    pub fn remove_all(&mut self, runs: &[Range<u32>]) {
        self.clear(runs.iter().flat_map(masks));
    }

    /// Removes all pages of another set.
    pub fn subtract(&mut self, other: &Self) {
        self.clear(other.words.iter().copied().enumerate());
    }

    fn clear(&mut self, masks: impl Iterator<Item = (usize, u64)>) {
        for (word, bits) in masks {
            if let Some(word) = self.words.get_mut(word) {
                self.count -= (*word & bits).count_ones() as usize;
                *word &= !bits;
            }
        }
    }

    /// Returns the pages of the set that are in `runs`, which must be ascending.
    pub fn within(&self, runs: &[Range<u32>]) -> Vec<Range<u32>> {
        let mut found = Vec::new();
        for (word, bits) in runs.iter().flat_map(masks) {
            push_word(
                &mut found,
                word,
                self.words.get(word).map_or(0, |word| word & bits),
            );
        }
        found
    }

    /// Returns the pages as ascending ranges. Adjacent pages share one range.
    pub fn runs(&self) -> Vec<Range<u32>> {
        let mut runs = Vec::new();
        for (word, bits) in self.words.iter().enumerate() {
            push_word(&mut runs, word, *bits);
        }
        runs
    }
}

/// The words of a bitmap that a range touches, each with the bits of the range.
fn masks(run: &Range<u32>) -> impl Iterator<Item = (usize, u64)> + use<> {
    let start = run.start as usize;
    let end = run.end as usize;

    (start / 64..end.div_ceil(64)).map(move |word| {
        (
            word,
            bits_below(end - word * 64) & !bits_below(start.saturating_sub(word * 64)),
        )
    })
}

/// Returns a word in which all bits before `bit` are set.
fn bits_below(bit: usize) -> u64 {
    u64::MAX
        .checked_shl(bit as u32)
        .map_or(u64::MAX, |above| !above)
}

/// Appends the pages of one word of a bitmap.
fn push_word(runs: &mut Vec<Range<u32>>, word: usize, mut bits: u64) {
    while bits != 0 {
        let start = bits.trailing_zeros();
        let end = start + (bits >> start).trailing_ones();
        push(runs, word as u32 * 64 + start..word as u32 * 64 + end);
        bits &= u64::MAX.checked_shl(end).unwrap_or(0);
    }
}

/// Appends a range. Merges it with the last one if it continues that.
pub fn push(runs: &mut Vec<Range<u32>>, run: Range<u32>) {
    match runs.last_mut() {
        Some(last) if (last.start..=last.end).contains(&run.start) => {
            last.end = last.end.max(run.end)
        }
        _ => runs.push(run),
    }
}

/// Number of pages in all ranges.
pub fn page_count(runs: &[Range<u32>]) -> usize {
    runs.iter().map(|run| run.len()).sum()
}

/// Returns the pages of `all` that are not in `runs`, which are ascending and within `all`.
pub fn gaps(runs: &[Range<u32>], all: Range<u32>) -> Vec<Range<u32>> {
    let starts = std::iter::once(all.start).chain(runs.iter().map(|run| run.end));
    let ends = runs.iter().map(|run| run.start).chain([all.end]);
    starts
        .zip(ends)
        .map(|(start, end)| start..end)
        .filter(|gap| !gap.is_empty())
        .collect()
}

/// Cuts ranges into parts of at most `pages` pages.
pub fn split(runs: &[Range<u32>], pages: u32) -> impl Iterator<Item = Range<u32>> + '_ {
    runs.iter().flat_map(move |run| {
        run.clone()
            .step_by(pages as usize)
            .map(move |start| start..run.end.min(start + pages))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn pages(runs: impl IntoIterator<Item = Range<u32>>) -> Vec<u32> {
        runs.into_iter().flatten().collect()
    }

    proptest! {
        #[test]
        fn it_is_a_set(steps in proptest::collection::vec((0..3, 0u32..500, 0u32..140), 0..40)) {
            let (mut set, mut model) = (PageSet::default(), BTreeSet::new());
            for (step, start, length) in steps {
                let run = start..start + length;
                let runs = std::slice::from_ref(&run);
                prop_assert_eq!(pages(set.within(runs)), Vec::from_iter(model.range(run.clone()).copied()));
                match step {
                    0 => set.extend(runs),
                    1 => set.remove_all(runs),
                    _ => set.subtract(&PageSet::of(runs)),
                }
                model.retain(|page| !run.contains(page));
                if step == 0 {
                    model.extend(run);
                }
            }
            let runs = set.runs();
            prop_assert_eq!((set.len(), page_count(&runs)), (model.len(), model.len()));
            prop_assert!(runs.windows(2).all(|pair| pair[0].end < pair[1].start));
            prop_assert!(split(&runs, 7).all(|part| part.len() <= 7));
            prop_assert_eq!(pages(split(&runs, 7)), Vec::from_iter(model));
            prop_assert_eq!(pages(gaps(&runs, 0..640)), Vec::from_iter((0..640).filter(|page| !set.contains(*page))));
        }
    }
}
