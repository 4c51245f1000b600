//! Takes earlier applies into account, in both directions. Pure.
//!
//! After an apply, the target has the source's version of a path among its ancestors. That version is the right base for the
//! next apply, and also for one in the opposite direction. Each side records what it has received, and the later record wins.

use std::collections::BTreeMap;

use tree::{Applied, Node};

use crate::decide::Entries;

pub type Record = BTreeMap<Vec<u8>, Applied>;

fn is_like(one: Node, other: Node) -> bool {
    one.leaf().is_like(&other.leaf())
}

/// Removes from the target's record what its user has discarded as a whole, as with `git stash -u`: all applies, or the last
/// one. The next apply then brings that back. Returns the other paths that have lost a change, which is taken as intended.
///
/// `entries` still have the true bases.
pub fn forget_discarded(record: &mut Record, entries: &Entries) -> Vec<Vec<u8>> {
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
    let (lost, kept): (Vec<_>, Vec<_>) = written
        .into_iter()
        .partition(|(one, entry)| is_back_at(one, entry.target, [one.before, one.base]));
    let is_last_discarded = kept.iter().all(|(one, _)| Some(one.at) != last);

    let comes_again = |one: &Applied| is_last_discarded && Some(one.at) == last;
    for one in record
        .values_mut()
        .filter(|one| comes_again(one) && entries.contains_key(&one.path))
    {
        one.source = one.base;
        one.result = one.before;
    }

    let lost = lost_all
        .into_iter()
        .copied()
        .chain(lost)
        .filter(|(one, _)| !comes_again(one));
    let mut paths = Vec::from_iter(lost.map(|(one, _)| one.path.clone()));
    paths.sort();
    paths.dedup();
    paths
}

/// Replaces the bases. `received` is the target's record, and `sent` the source's record of applies from the target.
pub fn advance_bases(entries: &mut Entries, received: &Record, sent: &Record) {
    for (path, entry) in entries {
        let last = received
            .get(path)
            .into_iter()
            .chain(sent.get(path))
            .max_by_key(|one| one.at);
        if let Some(last) = last {
            entry.is_base_recorded = !last.source.has_content_of(&entry.base);
            entry.base = last.source;
        }
    }
}
