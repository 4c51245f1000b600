//! Chooses the pages of a new memory layer. Pure.
//!
//! A fork maps each extent of its memory with a system call, and opens each file. To keep both few, a layer takes more
//! than the changed pages: short extents next to each other are *merged* into one, and so is what remains of old
//! layers. A capture spends a fixed part of its own size on this, so its cost does not depend on the history.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::{cmp::Reverse, ops::Range};

use crate::{
    memory_map::{MAX_FILES, MemoryMap},
    page_set::{gaps, page_count, push},
};

/// Extents are merged while there are more than this many.
const FEW_EXTENTS: usize = 512;
/// Above this number, extents are merged at any cost. A process can have 65,530 mappings (`vm.max_map_count`).
const MAX_EXTENTS: usize = 32_768;
/// Old layers are merged while there are more than this many files.
const FEW_FILES: usize = 32;
/// Runs with fewer pages than this may be left to the stream.
const SHORT_RUN: usize = 8;
/// Pages that are left to the stream at most.
const SCATTERED_PAGES: usize = 512;
/// Pages that a layer may spend on merging, in addition to three eighths of the changed pages.
pub(super) const ALLOWANCE: usize = 512;

/// A part of the memory that would be one extent.
struct Piece {
    pages: Range<u32>,
    file: Option<u32>,
    /// Whether it goes into the new layer.
    is_taken: bool,
}

impl Piece {
    /// Number of pages that taking the piece adds to the layer.
    fn cost(&self) -> usize {
        if self.is_taken { 0 } else { self.pages.len() }
    }
}

/// Counts the pieces at `positions` that form one extent with the piece before them.
fn joints(pieces: &[Piece], positions: Range<usize>) -> usize {
    positions
        .filter(|&at| at > 0 && pieces[at - 1].is_taken && pieces[at].is_taken)
        .count()
}

/// Returns the pages for a layer on top of `map`, in ascending order. Those of `changed` that are not among them belong
/// into the stream.
pub(super) fn plan_layer(
    map: &MemoryMap,
    changed: &[Range<u32>],
    allowance: usize,
) -> Vec<Range<u32>> {
    let mut budget = allowance + page_count(changed) * 3 / 8;
    let mut pieces = cut(map, &without_scattered(changed));
    budget -= merge_files(&mut pieces, map.files().len(), budget / 2).min(budget);
    merge_extents(&mut pieces, FEW_EXTENTS, budget);
    merge_extents(&mut pieces, MAX_EXTENTS, usize::MAX);

    let mut layer = Vec::new();
    for piece in pieces.into_iter().filter(|piece| piece.is_taken) {
        push(&mut layer, piece.pages);
    }
    layer
}

/// Returns those of `changed` that can be added to a layer without reading any other page.
pub(super) fn plan_long_runs(map: &MemoryMap, changed: &[Range<u32>]) -> Vec<Range<u32>> {
    let room = MAX_EXTENTS.saturating_sub(map.extents().len()) / 2;
    let long = changed
        .iter()
        .filter(|run| run.len() >= SHORT_RUN && map.files().len() < MAX_FILES);
    long.take(room).cloned().collect()
}

/// Returns the number of pages between a run and its nearest neighbour.
fn distance(runs: &[Range<u32>], at: usize) -> Option<u32> {
    let before = at
        .checked_sub(1)
        .map(|before| runs[at].start - runs[before].end);
    let after = runs.get(at + 1).map(|after| after.start - runs[at].end);
    before.into_iter().chain(after).min()
}

/// Removes the shortest runs, and among equal ones those that are farthest from others.
fn without_scattered(runs: &[Range<u32>]) -> Vec<Range<u32>> {
    let mut short: Vec<usize> = (0..runs.len())
        .filter(|at| runs[*at].len() < SHORT_RUN)
        .collect();
    short.sort_by_key(|at| (runs[*at].len(), Reverse(distance(runs, *at))));

    let mut stays = vec![true; runs.len()];
    let mut pages = 0;
    for at in short {
        pages += runs[at].len();
        stays[at] = pages > SCATTERED_PAGES;
    }

    runs.iter()
        .zip(stays)
        .filter(|(_, stays)| *stays)
        .map(|(run, _)| run.clone())
        .collect()
}

/// Returns the extents of the memory with `taken` on top.
fn cut(map: &MemoryMap, taken: &[Range<u32>]) -> Vec<Piece> {
    let old = gaps(taken, 0..map.pages())
        .into_iter()
        .flat_map(|gap| map.within(gap));
    let old = old.map(|extent| Piece {
        pages: extent.pages,
        file: extent.source.map(|source| source.file),
        is_taken: false,
    });
    let new = taken.iter().map(|pages| Piece {
        pages: pages.clone(),
        file: None,
        is_taken: true,
    });
    let mut pieces: Vec<_> = old.chain(new).collect();
    pieces.sort_by_key(|piece| piece.pages.start);
    pieces
}

/// Takes what is left of the files with the fewest pages. Returns the number of pages, which exceeds `budget` only if
/// the map would have too many files otherwise.
fn merge_files(pieces: &mut [Piece], files: usize, budget: usize) -> usize {
    let mut left: Vec<(usize, usize)> = (0..files).map(|file| (0, file)).collect();
    for piece in pieces.iter() {
        if let Some(file) = piece.file {
            left[file as usize].0 += piece.pages.len();
        }
    }
    left.sort_unstable();

    let mut is_merged = vec![false; files];
    let mut spent = 0;
    for (merged, (pages, file)) in left.into_iter().enumerate() {
        let count = files + 1 - merged;
        if count <= FEW_FILES || (count <= MAX_FILES && spent + pages > budget) {
            break;
        }
        is_merged[file] = true;
        spent += pages;
    }

    for piece in pieces {
        piece.is_taken |= piece.file.is_some_and(|file| is_merged[file as usize]);
    }
    spent
}

/// Joins neighbours, the shortest first, until there are at most `max_extents` extents or `budget` pages are spent.
fn merge_extents(pieces: &mut [Piece], max_extents: usize, mut budget: usize) {
    let mut count = pieces.len() - joints(pieces, 0..pieces.len());
    for longest in (0..u32::BITS).map(|bits| 1 << bits) {
        for at in 1..pieces.len() {
            if count <= max_extents || longest > budget {
                return;
            }

            let costs = [pieces[at - 1].cost(), pieces[at].cost()];
            let both = costs[0] + costs[1];
            if both == 0 || both > budget || costs.iter().any(|cost| *cost > longest) {
                continue;
            }

            let around = at - 1..pieces.len().min(at + 2);
            count += joints(pieces, around.clone());
            pieces[at - 1].is_taken = true;
            pieces[at].is_taken = true;
            count -= joints(pieces, around);
            budget -= both;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection, prelude::*};

    use super::*;
    use crate::{names::BaseName, page_set::PageSet};

    const PAGES: u32 = 1 << 20;

    fn base() -> MemoryMap {
        MemoryMap::of_base(BaseName("base".into()), PAGES)
    }

    /// Adds the layer for `changed` to a map. Returns the numbers of pages in the layer and in the stream.
    fn capture(map: &mut MemoryMap, step: u32, changed: &PageSet) -> (usize, usize) {
        let layer = plan_layer(map, &changed.runs(), ALLOWANCE);
        let (mut stream, mut next) = (changed.clone(), 0);
        stream.remove_all(&layer);
        let mut place = |run: &Range<u32>| {
            next += run.len() as u32;
            (run.clone(), next - run.len() as u32)
        };
        let placed: Vec<_> = layer.iter().map(&mut place).collect();
        map.put(&BaseName(format!("l{step}")), &placed);
        (page_count(&layer), stream.len())
    }

    fn set(runs: impl Iterator<Item = Range<u32>>) -> PageSet {
        let mut set = PageSet::default();
        set.extend(&runs.collect::<Vec<_>>());
        set
    }

    #[test]
    fn long_runs_are_stored_exactly_and_single_pages_stay_in_the_stream() {
        let changed = set([100..2100, 9000..9001, 20_000..21_000].into_iter());
        assert_eq!(
            plan_layer(&base(), &changed.runs(), ALLOWANCE),
            [100..2100, 20_000..21_000]
        );
    }

    #[test]
    fn a_long_history_keeps_few_extents_and_files() {
        let mut map = base();
        for step in 0..200 {
            // Short runs in the kernel's own memory, and new data that moves through the rest.
            let short = (0..300u32)
                .map(|run| (run * 7919 + step * 104_729) % 16_000)
                .map(|at| at..at + 1 + at % 5);
            let at = 20_000 + step * 4099 % 60_000;
            let changed = set(short.chain(std::iter::once(at..at + 3000)));
            let (layer, stream) = capture(&mut map, step, &changed);
            assert!(
                layer + stream <= changed.len() * 11 / 8 + ALLOWANCE,
                "step {step}"
            );
            assert!(
                map.extents().len() <= 3 * FEW_EXTENTS,
                "step {step}: {}",
                map.extents().len()
            );
            assert!(
                map.files().len() <= 2 * FEW_FILES,
                "step {step}: {}",
                map.files().len()
            );
        }
    }

    #[test]
    fn the_limits_of_a_process_hold_at_any_cost() {
        let mut map = base();
        capture(
            &mut map,
            0,
            &set((0..PAGES).step_by(20).map(|page| page..page + 1)),
        );
        assert!(map.extents().len() <= MAX_EXTENTS);
        let mut map = base();
        for step in 0..300 {
            capture(
                &mut map,
                step,
                &set(std::iter::once(step * 3000..step * 3000 + 3000)),
            );
            assert!(map.files().len() <= MAX_FILES);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn a_layer_costs_what_changed(
            steps in collection::vec(collection::vec((0..30_000u32, 1..20u32), 1..900), 1..5),
        ) {
            let mut map = base();
            for (step, runs) in (0..).zip(steps) {
                let changed = set(runs.into_iter().map(|(at, length)| at..at + length));
                let (layer, stream) = capture(&mut map, step, &changed);
                prop_assert!(stream <= SCATTERED_PAGES);
                prop_assert!(layer + stream <= changed.len() * 11 / 8 + ALLOWANCE);
            }
        }
    }
}
