//! Tells a revert of an edit from further work on it. Pure.
//!
//! Suppose that an edit has replaced the line `old` with `new1` and `new2`. A later change of these lines is
//!
//! | a revert if it | further work if it |
//! |---|---|
//! | puts `old` back, or lines from any other earlier version | writes lines that no earlier version had |
//! | removes `new1` or `new2`, and writes no line there with one of its words | moves them, or keeps a word of each |

use std::collections::{BTreeMap, BTreeSet};

use similar::{Algorithm, DiffTag, capture_diff_slices};

use crate::lines;

/// Neighbouring lines that a change removes and adds. Blank lines and lone brackets prove nothing, and are left out.
pub struct Hunk<'a> {
    removed: BTreeSet<&'a [u8]>,
    added: BTreeSet<&'a [u8]>,
}

pub fn has_word(line: &[u8]) -> bool {
    words(line).next().is_some()
}

fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_separator = |byte: &u8| byte.is_ascii() && !byte.is_ascii_alphanumeric();
    line.split(is_separator).filter(|word| !word.is_empty())
}

pub fn hunks<'a>(old: &'a [u8], new: &'a [u8]) -> Vec<Hunk<'a>> {
    let (old, new) = (lines::split(old), lines::split(new));
    let has_word = |line: &&[u8]| has_word(line);
    let parts = capture_diff_slices(Algorithm::Histogram, &old, &new);
    let changed = parts.iter().filter(|part| part.tag() != DiffTag::Equal);
    let mut hunks: Vec<_> = changed
        .map(|part| Hunk {
            removed: old[part.old_range()]
                .iter()
                .copied()
                .filter(has_word)
                .collect(),
            added: new[part.new_range()]
                .iter()
                .copied()
                .filter(has_word)
                .collect(),
        })
        .collect();

    // A line that has only moved is not removed.
    let added = BTreeSet::from_iter(hunks.iter().flat_map(|hunk| hunk.added.iter().copied()));
    for hunk in &mut hunks {
        hunk.removed.retain(|line| !added.contains(line));
    }
    hunks
}

impl Hunk<'_> {
    /// True if this hunk reverts `edit`. `known` are the lines of all earlier versions.
    pub fn reverts(&self, edit: &Self, known: &BTreeSet<&[u8]>) -> bool {
        if edit.added.is_empty() {
            return !edit.removed.is_empty() && edit.removed.is_subset(&self.added);
        }
        if self.removed.is_disjoint(&edit.added) {
            return false;
        }

        let new_words = BTreeSet::from_iter(self.added.iter().flat_map(|line| words(line)));
        // A word such as `self` may have come from a neighbouring line, so a line's own words decide if it has any.
        let mut counts = BTreeMap::<_, usize>::new();
        for word in self
            .removed
            .iter()
            .flat_map(|line| BTreeSet::from_iter(words(line)))
        {
            *counts.entry(word).or_default() += 1;
        }
        let is_gone = |line: &&[u8]| {
            let rarest = words(line).map(|word| counts[word]).min();
            !words(line).any(|word| Some(counts[word]) == rarest && new_words.contains(word))
        };
        let brings_back = !self.added.is_disjoint(&edit.removed) || self.added.is_subset(known);
        brings_back || self.removed.intersection(&edit.added).any(is_gone)
    }
}
