//! Takes earlier applies into account, in both directions. Pure.
//!
//! After an apply, the target has the source's version of a path among its ancestors. That version is the right base for the
//! next apply, and also for one in the opposite direction. Each side records what it has received, and the later record wins.
//!
//! Unlike Git, we do not see whether a user has reverted a change or has discarded the merge, so we choose what loses no work:
//!
//! | a side lacks what it has received | the next apply to it | an apply from it |
//! |---|---|---|
//! | All of the last apply, or of all applies | Brings that again | Leaves the other side's work alone, and says so |
//! | Only a part | Respects that, and says so once | Likewise |

use std::collections::{BTreeMap, BTreeSet};

use tree::{Applied, Node};

use crate::decide::Entries;

pub type Record = BTreeMap<Vec<u8>, Applied>;
/// The texts that were edited after an apply, and lack lines that it has brought.
pub type Lacking = BTreeSet<Vec<u8>>;

fn is_like(one: Node, other: Node) -> bool {
    one.leaf().is_like(&other.leaf())
}

/// True if only the lines can tell whether a text that is `now` still has the change of its last apply.
pub fn needs_lines(one: &Applied, now: Node) -> bool {
    let is_known = [one.result, one.source, one.before, one.base]
        .iter()
        .any(|known| known.has_content_of(&now));
    now.is_text && one.source.is_text && one.base.is_text && !is_known
}

/// Removes from the target's record what its user has discarded as a whole, as with `git stash -u`. Returns the other paths
/// that have lost a change, which from now on counts as intended. `entries` still have the true bases.
pub fn forget_discarded(record: &mut Record, entries: &Entries, lacking: &Lacking) -> Vec<Vec<u8>> {
    let selected = Vec::from_iter(
        record
            .values()
            .filter_map(|one| Some((one.clone(), entries.get(&one.path)?))),
    );
    let is_back_at = |one: &Applied, now: Node, earlier: [Node; 2]| {
        !is_like(now, one.result) && earlier.iter().any(|earlier| is_like(now, *earlier))
    };

    let written = Vec::from_iter(
        selected
            .iter()
            .filter(|(one, _)| !is_like(one.result, one.original)),
    );
    let lost_all = Vec::from_iter(
        written
            .iter()
            .filter(|(one, entry)| is_back_at(one, entry.target, [one.original, entry.base])),
    );
    if !lost_all.is_empty() && lost_all.len() == written.len() {
        record.retain(|path, _| !entries.contains_key(path));
        return Vec::new();
    }

    let written = Vec::from_iter(
        selected
            .iter()
            .filter(|(one, _)| !is_like(one.result, one.before)),
    );
    let last = written.iter().map(|(one, _)| one.at).max();
    let (lost, kept): (Vec<_>, Vec<_>) = written.into_iter().partition(|(one, entry)| {
        is_back_at(one, entry.target, [one.before, one.base]) || lacking.contains(&one.path)
    });
    let is_last_discarded = kept.iter().all(|(one, _)| Some(one.at) != last);
    let lost = BTreeSet::from_iter(
        lost_all
            .into_iter()
            .copied()
            .chain(lost)
            .map(|(one, _)| &one.path),
    );

    let mut intended = Vec::new();
    for (path, one) in record {
        let Some(entry) = entries.get(path) else {
            continue;
        };
        if is_last_discarded && Some(one.at) == last {
            one.source = one.base;
            one.result = one.before;
        } else if lost.contains(path) {
            [one.original, one.before, one.result] = [entry.target; 3];
            intended.push(path.clone());
        }
    }
    intended
}

/// For `--again`. What the target still has stays recorded, so that the source can take it back.
pub fn forget_changed(record: &mut Record, entries: &Entries) {
    record.retain(|path, one| {
        entries.get(path).is_none_or(|entry| {
            is_like(entry.target, one.result) && !is_like(one.result, one.original)
        })
    });
}

/// Removes from the source's record of applies from the target what the source no longer has, and returns these paths. The
/// apply would otherwise delete the target's own work.
pub fn forget_unkept(sent: &mut Record, entries: &Entries, lacking: &Lacking) -> Vec<Vec<u8>> {
    let is_unkept = |path: &Vec<u8>, one: &mut Applied| {
        entries.get(path).is_some_and(|entry| {
            let is_back = [one.base, one.before, one.original, entry.base]
                .iter()
                .any(|old| is_like(entry.source, *old));
            is_back && !is_like(entry.source, one.source) || lacking.contains(path)
        })
    };
    sent.extract_if(.., is_unkept)
        .map(|(path, _)| path)
        .collect()
}

/// Replaces each base with the version in the latest of `records`.
pub fn advance_bases(entries: &mut Entries, records: &[&Record]) {
    for (path, entry) in entries {
        if let Some(last) = records
            .iter()
            .filter_map(|record| record.get(path))
            .max_by_key(|one| one.at)
        {
            entry.base = last.source;
        }
    }
}
