//! Merges texts by lines. `similar` does the merge; this module gives it Git's ideas of a line and of a conflict. Pure.

use std::{collections::BTreeMap, fmt::Write as _};

use proto::v1::OnConflict;
use similar::{Algorithm, MergeRegion, MergeResolution, TextMerge};

const FIRST_MARKER: &str = "<<<<<<< target";

pub struct Merged {
    pub text: Vec<u8>,
    /// True if lines conflict. `text` then has markers, or the side that the policy prefers.
    pub has_conflict: bool,
}

/// Only a line feed ends a line, so a carriage return is a part of its line.
pub fn split(text: &[u8]) -> Vec<&[u8]> {
    text.split_inclusive(|byte| *byte == b'\n').collect()
}

/// Counts the conflicts that [`merge`] has marked in a text.
pub fn count_markers(text: &[u8]) -> usize {
    split(text)
        .iter()
        .filter(|line| line.trim_ascii_end() == FIRST_MARKER.as_bytes())
        .count()
}

/// `name` is the source's label in conflict markers.
pub fn merge([base, target, source]: [&[u8]; 3], policy: OnConflict, name: &str) -> Merged {
    let [base, target, source] = [base, target, source].map(split);

    // Each line becomes a number, because the library takes UTF-8, and would also split at carriage returns.
    let mut numbers = BTreeMap::new();
    let [base_numbers, target_numbers, source_numbers] = [&base, &target, &source].map(|lines| {
        let mut text = String::new();
        for line in lines {
            let next = numbers.len();
            let _cannot_fail = writeln!(text, "{}", numbers.entry(*line).or_insert(next));
        }
        text
    });
    let merge = TextMerge::configure()
        .algorithm(Algorithm::Histogram)
        .merge_lines(&base_numbers, &target_numbers, &source_numbers);

    // For Git, changes also conflict if they only touch, so neighbours are judged together.
    let is_changed = |region: &MergeRegion| region.resolution() != MergeResolution::Unchanged;
    let mut merged = Merged {
        text: Vec::new(),
        has_conflict: false,
    };
    for regions in merge
        .regions()
        .chunk_by(|one, next| is_changed(one) == is_changed(next))
    {
        let (first, last) = (&regions[0], &regions[regions.len() - 1]);
        let ours = &target[first.ours_range().start..last.ours_range().end];
        let theirs = &source[first.theirs_range().start..last.theirs_range().end];
        let original = &base[first.base_range().start..last.base_range().end];

        if theirs == original || theirs == ours {
            merged.text.extend(ours.concat());
        } else if ours == original {
            merged.text.extend(theirs.concat());
        } else {
            merged.has_conflict = true;
            let has_crlf = target.first().is_some_and(|line| line.ends_with(b"\r\n"));
            merged.text.extend(match policy {
                OnConflict::Target => ours.concat(),
                OnConflict::Source => theirs.concat(),
                OnConflict::Unspecified | OnConflict::Markers => {
                    with_markers(ours, theirs, name, has_crlf)
                }
            });
        }
    }
    merged
}

/// Lines that both sides have at their beginning or end stay outside the markers.
fn with_markers(ours: &[&[u8]], theirs: &[&[u8]], name: &str, has_crlf: bool) -> Vec<u8> {
    let prefix = ours
        .iter()
        .zip(theirs)
        .take_while(|(one, other)| one == other)
        .count();
    let (before, ours, theirs) = (&ours[..prefix], &ours[prefix..], &theirs[prefix..]);
    let suffix = ours
        .iter()
        .rev()
        .zip(theirs.iter().rev())
        .take_while(|(one, other)| one == other)
        .count();
    let (ours, after) = ours.split_at(ours.len() - suffix);
    let theirs = &theirs[..theirs.len() - suffix];

    let newline = if has_crlf { "\r\n" } else { "\n" };
    let mut text = before.concat();
    let last = format!(">>>>>>> {name}");
    for (marker, lines) in [(FIRST_MARKER, ours), ("=======", theirs), (&last, after)] {
        if text.last().is_some_and(|byte| *byte != b'\n') {
            text.extend(newline.bytes());
        }
        text.extend(marker.bytes().chain(newline.bytes()));
        text.extend(lines.concat());
    }
    text
}
