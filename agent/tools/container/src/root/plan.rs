//! Decides which layers share a file. Each file of a disk slows the start of its VMs, but other images can only
//! continue where a file ends.

use std::{cmp::Reverse, collections::BTreeSet, ops::Range};

/// Number of files below the top up to which each layer gets its own.
const USUAL_FILES: usize = 11;
/// Limit for the files below the top.
const MAX_FILES: usize = 15;
/// Number of known files that are kept of a chain that would become too long.
const KEPT_FILES: usize = 8;
/// Related images mostly differ in this many last layers, which therefore get their own files.
const LAST_LAYERS: usize = 2;

/// What the plan needs to know of a layer.
#[derive(Debug, Clone, Copy)]
pub struct Weight {
    pub bytes: u64,
    /// The layer is not part of the image. It always has a file of its own, and is never converted again.
    pub is_separate: bool,
}

/// How the files of a disk come about.
#[derive(Debug, PartialEq, Eq)]
pub struct ChainPlan {
    /// Number of known files that are used.
    pub reused: usize,
    /// The layers of each further file.
    pub files: Vec<Range<usize>>,
}

impl ChainPlan {
    /// `known` has, for each file that exists, the number of layers in and below it.
    pub fn new(layers: &[Weight], known: &[usize]) -> Self {
        let plan = Self::on_top_of(layers, known);
        let adds_separate = plan.files.iter().any(|file| layers[file.start].is_separate);
        // No later plan can shorten the chain below a separate layer, so room must remain above it.
        let reserve = if adds_separate { LAST_LAYERS + 1 } else { 0 };
        if plan.files.is_empty() || known.len() + plan.files.len() + reserve <= MAX_FILES {
            return plan;
        }

        let separate = known.iter().rposition(|end| layers[end - 1].is_separate);
        let kept = separate
            .map_or(0, |file| file + 1)
            .max(KEPT_FILES.min(known.len()));
        Self::on_top_of(layers, &known[..kept])
    }

    fn on_top_of(layers: &[Weight], known: &[usize]) -> Self {
        let first = known.last().copied().unwrap_or(0);
        let mut candidates: Vec<_> = (first + 1..=layers.len()).collect();
        let mut ends: BTreeSet<_> = candidates
            .extract_if(.., |end| {
                *end + LAST_LAYERS >= layers.len()
                    || layers[*end - 1].is_separate
                    || layers[*end].is_separate
            })
            .collect();

        candidates.sort_by_key(|end| Reverse(layers[end - 1].bytes));
        candidates.truncate(USUAL_FILES.saturating_sub(known.len() + ends.len()));
        ends.extend(candidates);

        let starts = [first].into_iter().chain(ends.clone());
        Self {
            reused: known.len(),
            files: starts.zip(ends).map(|(start, end)| start..end).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layers(count: usize) -> Vec<Weight> {
        (0..count)
            .map(|index| Weight {
                bytes: if index == 50 { 1000 } else { 1 },
                is_separate: index == 0,
            })
            .collect()
    }

    fn ends(layers: &[Weight], known: &[usize]) -> Vec<usize> {
        let plan = ChainPlan::new(layers, known);
        known[..plan.reused]
            .iter()
            .copied()
            .chain(plan.files.iter().map(|file| file.end))
            .collect()
    }

    #[test]
    fn files_end_after_large_layers_and_before_the_last_ones() {
        assert_eq!(ends(&layers(0), &[]), [0; 0]);
        assert_eq!(ends(&layers(4), &[1]), [1, 2, 3, 4]);

        let long = ends(&layers(120), &[]);
        assert_eq!(long, [1, 2, 3, 4, 5, 6, 7, 51, 118, 119, 120]);
        assert_eq!(ChainPlan::new(&layers(120), &long[..10]).reused, 10);
    }

    #[test]
    fn a_chain_stays_short_while_its_image_grows() {
        for separate in 0..40 {
            let mut layers = layers(60);
            layers[separate].is_separate = true;
            let mut known = Vec::new();
            for count in separate.min(1)..=60 {
                known = ends(&layers[..count], &known);
                assert!(known.len() <= MAX_FILES, "{known:?}");
                assert!(count <= separate || known.contains(&(separate + 1)));
            }
        }
    }
}
