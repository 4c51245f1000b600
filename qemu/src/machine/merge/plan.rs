//! Chooses which layers of a disk chain to merge. Pure.
//!
//! The cost of a short chain is that data is rewritten repeatedly. Rewriting the largest layer of a merge gains
//! nothing, so the best merges have the least data in their largest layer. This prefers layers of similar size, as
//! log-structured stores do.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::ops::Range;

/// Minimum size that a layer counts with, bytes. Even an empty layer has tables and needs a file and a block node.
const LEAST: u64 = 256 << 10;

/// Returns the adjacent layers to merge if the chain has more than `limit` layers, otherwise `None`. `sizes` are the
/// sizes of the layers in bytes, newest first.
///
/// The result has at least two layers. It minimizes the number of rewritten bytes per byte outside the largest layer.
/// Among equal candidates the newest is chosen, and then the longest.
pub fn plan_merge(sizes: &[u64], limit: usize) -> Option<Range<usize>> {
    if sizes.len() <= limit.max(1) {
        return None;
    }
    let mut best: Option<(Range<usize>, u128, u128)> = None;
    for start in 0..sizes.len() {
        let mut total = 0u128;
        let mut largest = 0u128;
        for (at, size) in sizes.iter().enumerate().skip(start) {
            let size = u128::from((*size).max(LEAST));
            total += size;
            largest = largest.max(size);
            let gained = total - largest;
            // Compares `total / gained` without a division. A single layer gains nothing.
            let better = gained > 0
                && best
                    .as_ref()
                    .is_none_or(|(range, best_total, best_gained)| {
                        let this = total * best_gained;
                        let other = best_total * gained;
                        this < other || (this == other && range.start == start)
                    });
            if better {
                best = Some((start..at + 1, total, gained));
            }
        }
    }
    best.map(|(range, ..)| range)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;
    const LIMIT: usize = 5;

    #[test]
    fn a_short_chain_is_left_alone() {
        assert_eq!(plan_merge(&[], LIMIT), None);
        assert_eq!(plan_merge(&[MIB; LIMIT], LIMIT), None);
        assert_eq!(plan_merge(&[MIB], 0), None);
    }

    #[test]
    fn layers_of_like_size_are_merged_and_a_large_one_is_not_rewritten_for_them() {
        assert_eq!(plan_merge(&[MIB; 6], LIMIT), Some(0..6));
        let large = 500 * MIB;
        assert_eq!(
            plan_merge(&[MIB, MIB, MIB, MIB, MIB, large], LIMIT),
            Some(0..5)
        );
        assert_eq!(
            plan_merge(&[large, MIB, MIB, MIB, MIB, MIB], LIMIT),
            Some(1..6)
        );
        assert_eq!(
            plan_merge(&[MIB, MIB, large, MIB, MIB, large], LIMIT),
            Some(0..6),
            "two large layers have similar sizes"
        );
    }

    /// Simulates captures of one VM, each followed by a merge. Returns the length of the longest chain, the total size
    /// of the new layers, and the number of rewritten bytes.
    fn run(arriving: &[u64]) -> (usize, u128, u128) {
        let mut chain: Vec<u64> = Vec::new();
        let (mut longest, mut rewritten, mut arrived) = (0, 0, 0);
        for size in arriving {
            chain.insert(0, *size);
            arrived += u128::from((*size).max(LEAST));
            if let Some(range) = plan_merge(&chain, LIMIT) {
                assert!(range.len() >= 2 && range.end <= chain.len());
                let merged = chain[range.clone()]
                    .iter()
                    .map(|size| (*size).max(LEAST))
                    .sum::<u64>();
                rewritten += u128::from(merged);
                chain.splice(range, [merged]);
            }
            longest = longest.max(chain.len());
        }
        (longest, arrived, rewritten)
    }

    #[test]
    fn a_thousand_captures_of_like_size_rewrite_each_byte_a_few_times() {
        let (longest, arrived, rewritten) = run(&[MIB; 1000]);
        assert!(longest <= LIMIT);
        assert!(
            rewritten < 10 * arrived,
            "{:.1} times",
            rewritten as f64 / arrived as f64
        );
    }

    proptest! {
        /// Layers may have any sizes up to 1 GiB in any order.
        #[test]
        fn the_chain_is_bounded_and_so_is_what_is_rewritten(
            arriving in prop::collection::vec((0u32..31).prop_flat_map(|bits| 0..=1u64 << bits), 1..400),
        ) {
            let (longest, arrived, rewritten) = run(&arriving);
            prop_assert!(longest <= LIMIT);
            prop_assert!(rewritten < 16 * arrived, "{:.1} times", rewritten as f64 / arrived as f64);
        }
    }
}
