//! Takes earlier applies into account, in both directions. Pure.
//!
//! After an apply, the target has the source's version of a path among its ancestors. That version is the right base for the
//! next apply, and also for one in the opposite direction. Each side records what it has received, and the later record wins.
//!
//! Unlike Git, we do not see whether a user has reverted a change or has discarded the merge. So each guess is reported, and
//! none removes work:
//!
//! | a side lacks what it has received | the next apply to it | an apply from it |
//! |---|---|---|
//! | All files of the last apply, or of all applies | Brings that again | Has conflicts where it would remove that change |
//! | Only a part | Respects that | Likewise |

use std::collections::{BTreeMap, BTreeSet};

use tree::{Applied, Node};

use crate::decide::{Entries, Entry};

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

/// What the target no longer has of earlier applies.
#[derive(Default)]
pub struct Missing {
    /// These paths come again.
    pub discarded: Vec<Vec<u8>>,
    /// These count as the user's choice from now on.
    pub reverted: Vec<Vec<u8>>,
}

/// Removes from the target's record what its user has discarded as a whole, as with `git stash -u`.
pub fn forget_discarded(record: &mut Record, entries: &Entries, lacking: &Lacking) -> Missing {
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
            .filter(|(one, entry)| is_back_at(one, entry.target, [one.original, entry.true_base])),
    );
    if !lost_all.is_empty() && lost_all.len() == written.len() {
        record.retain(|path, _| !entries.contains_key(path));
        let discarded = lost_all.iter().map(|(one, _)| one.path.clone()).collect();
        return Missing {
            discarded,
            ..Missing::default()
        };
    }

    let written = Vec::from_iter(
        selected
            .iter()
            .filter(|(one, _)| !is_like(one.result, one.before)),
    );
    let last = written.iter().map(|(one, _)| one.at).max();
    let (lost, kept): (Vec<_>, Vec<_>) = written
        .into_iter()
        .partition(|(one, entry)| is_back_at(one, entry.target, [one.before, one.base]));
    let is_last_discarded = kept.iter().all(|(one, _)| Some(one.at) != last);
    let lost = BTreeSet::from_iter(
        lost_all
            .into_iter()
            .copied()
            .chain(lost)
            .map(|(one, _)| &one.path),
    );

    let mut missing = Missing::default();
    for (path, one) in record {
        let Some(entry) = entries.get(path) else {
            continue;
        };
        if is_last_discarded && Some(one.at) == last {
            missing
                .discarded
                .extend(lost.contains(path).then(|| path.clone()));
            one.source = one.base;
            one.result = one.before;
        } else if lost.contains(path) || lacking.contains(path) {
            [one.original, one.before, one.result] = [entry.target; 3];
            missing.reverted.push(path.clone());
        }
    }
    missing
}

/// Removes all that the target no longer has. The rest stays, so that the source can take it back.
pub fn forget_missing(record: &mut Record, entries: &Entries, lacking: &Lacking) {
    record.retain(|path, one| {
        entries.get(path).is_none_or(|entry| {
            let has_lines = needs_lines(one, entry.target) && !lacking.contains(path);
            (is_like(entry.target, one.result) || has_lines) && !is_like(one.result, one.original)
        })
    });
}

/// Marks the paths at which the source has dropped a change that it had received from the target.
pub fn mark_dropped(entries: &mut Entries, sent: &Record, lacking: &Lacking) {
    let is_dropped = |one: &Applied, entry: &Entry| {
        let is_back = [one.base, one.before, one.original, entry.true_base]
            .iter()
            .any(|old| is_like(entry.source, *old));
        is_back && !is_like(entry.source, one.source) || lacking.contains(&one.path)
    };
    let dropped = sent.values().filter(|one| {
        entries
            .get(&one.path)
            .is_some_and(|entry| is_dropped(one, entry))
    });
    let applies = BTreeSet::from_iter(dropped.map(|one| one.at));

    // Later edits can hide that a file was discarded with the others.
    for one in sent.values().filter(|one| applies.contains(&one.at)) {
        if let Some(entry) = entries.get_mut(&one.path) {
            entry.may_drop_work = is_dropped(one, entry) || !is_like(entry.source, one.result);
        }
    }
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
