//! Takes earlier applies into account, in both directions. Pure.
//!
//! Each side keeps a [`Record`] of the applies that it has received. Unlike Git, we do not see what a user has meant by a
//! later change, so four rules work from the contents alone. Each has its function here:
//!
//! 1. **The base of a path is the version that was last sent**, in either direction. Both sides have seen it. ([`Records::base`])
//! 2. **If all files are as they were before some apply, the user has discarded it**, as with `git stash -u`. That apply and all
//!    later ones are forgotten, and so come again. ([`forget_discarded`])
//! 3. **If the user has reverted only a part, that is a choice.** The part stays out until `--again`. ([`note_revert`])
//! 4. **The source cannot revert the target's own edits.** That is a conflict. ([`Records::own_edits`])
//!
//! An example with one file, in which `a` and `b` are lines:
//!
//! | step | Ann has | Bob has | why |
//! |---|---|---|---|
//! | Ann adds `a`, and Bob applies | `a` | `a` | |
//! | Ann adds `b`, and Bob applies | `a b` | `a b` | Rule 1: the base is `a`, so only `b` is new |
//! | Bob removes `a`, and applies again | `a b` | `b` | Rule 3 |
//! | Ann applies | `a b` | `b` | The base is `a b`, so the merge would remove `a`. Rule 4 makes that a conflict |
//!
//! `reverts` says when a change of lines counts as a revert.

use std::collections::{BTreeMap, BTreeSet};

use tree::{Applied, Node};

use crate::decide::{Entries, Entry};

/// Limits for a record: the entries of one path, and all entries. The oldest are dropped, and their changes then count as one.
const MAX_DEPTH: usize = 16;
const MAX_ENTRIES: usize = 100_000;

/// For each path, the applies that have dealt with it, oldest first.
pub type Record = BTreeMap<Vec<u8>, Vec<Applied>>;

/// A change of a path from one version to another.
#[derive(Debug, Clone, Copy)]
pub struct Edit {
    pub old: Node,
    pub new: Node,
    /// The apply that has delivered the edit, if known. What the receiver wrote after that is further work, and no revert.
    pub delivered_at: Option<u128>,
}

impl Edit {
    pub fn new(old: Node, new: Node) -> Self {
        Self {
            old,
            new,
            delivered_at: None,
        }
    }
}

/// All that the two sides know of each other.
#[derive(Default, Clone)]
pub struct Records {
    /// What the target has received from the source.
    pub received: Record,
    /// What the target has received from the VMs that the source comes from.
    pub inherited: Record,
    /// What the source has received from the target.
    pub sent: Record,
}

/// True if Git, for which directories do not exist, would find no difference.
pub fn is_like(one: Node, other: Node) -> bool {
    one.leaf().is_like(&other.leaf())
}

impl Records {
    pub fn paths(&self) -> impl Iterator<Item = &Vec<u8>> {
        [&self.received, &self.inherited, &self.sent]
            .into_iter()
            .flat_map(Record::keys)
    }

    /// All applies at a path, oldest first. Each comes with true if the target was its sender.
    pub fn timeline(&self, path: &[u8]) -> Vec<(&Applied, bool)> {
        let records = [
            (&self.inherited, false),
            (&self.received, false),
            (&self.sent, true),
        ];
        let mut all = Vec::new();
        for (record, is_sent) in records {
            all.extend(
                record
                    .get(path)
                    .into_iter()
                    .flatten()
                    .map(|one| (one, is_sent)),
            );
        }
        all.sort_by_key(|(one, _)| one.at);
        all
    }

    /// Rule 1.
    pub fn base(&self, path: &[u8], entry: &Entry) -> Node {
        self.timeline(path)
            .last()
            .map_or(entry.true_base, |(one, _)| one.source)
    }

    /// Rule 4. Returns what the target has changed between the applies, or nothing if the source has never received the path.
    pub fn own_edits(&self, path: &[u8], entry: &Entry) -> Vec<Edit> {
        let mut edits = Vec::<Edit>::new();
        let mut was_sent = false;
        let mut target = entry.true_base;
        let mut base = entry.true_base;

        for (one, is_sent) in self.timeline(path) {
            let new = if is_sent { one.source } else { one.before };
            edits.extend((!is_like(target, new)).then(|| Edit::new(target, new)));
            target = if is_sent { one.source } else { one.result };

            if is_sent {
                // If the source had added the file too, or has kept its own, the target's work is all that differs from that.
                let is_rival = one.before.exists() && (!one.base.exists() || !one.is_written());
                edits.extend(is_rival.then(|| Edit::new(one.before, new)));
                for edit in &mut edits {
                    edit.delivered_at.get_or_insert(one.at);
                }
            }

            // An undo of the source's VM erases its record. A base that no known apply explains is the trace of that.
            was_sent |= is_sent || !is_like(one.base, base);
            base = one.source;
        }
        if was_sent { edits } else { Vec::new() }
    }

    /// Extends rule 4. If the source has discarded a whole apply and has then edited one of its files, the edit hides the
    /// revert. So where one file of an apply was reverted, no other may be overwritten either.
    pub fn suspect_companions(&self, entries: &mut Entries) {
        let last_sent = |path: &[u8]| {
            self.timeline(path)
                .pop()
                .filter(|(_, is_sent)| *is_sent)
                .map(|(one, _)| one)
        };
        let reverted = entries.iter().filter(|(_, entry)| entry.may_drop_work);
        let applies =
            BTreeSet::from_iter(reverted.filter_map(|(path, _)| Some(last_sent(path)?.at)));

        for (path, entry) in entries {
            entry.may_drop_work |= last_sent(path)
                .is_some_and(|one| applies.contains(&one.at) && !is_like(entry.source, one.result));
        }
    }
}

/// Rule 2, for the paths in `entries`. Returns those that come again.
pub fn forget_discarded(received: &mut Record, entries: &Entries) -> Vec<Vec<u8>> {
    let logs = received
        .iter()
        .filter(|(path, _)| entries.contains_key(*path));
    let applies = BTreeSet::from_iter(logs.flat_map(|(_, log)| log).map(|one| one.at));
    let Some((at, paths)) = applies
        .into_iter()
        .find_map(|at| Some((at, discarded_since(at, received, entries)?)))
    else {
        return Vec::new();
    };

    for (_, log) in received
        .iter_mut()
        .filter(|(path, _)| entries.contains_key(*path))
    {
        log.retain(|one| one.at < at);
    }
    paths
}

/// Returns the paths that the apply `at` and later ones have changed, if there are any and all of them are back where they were.
fn discarded_since(at: u128, received: &Record, entries: &Entries) -> Option<Vec<Vec<u8>>> {
    let mut paths = Vec::new();
    for (path, log) in received {
        let (Some(first), Some(last), Some(entry)) = (
            log.iter().find(|one| one.at >= at),
            log.last(),
            entries.get(path),
        ) else {
            continue;
        };
        if is_like(first.before, last.result) {
            continue;
        }
        // `git checkout` also discards the user's own edits from before the apply, and so leads to the base.
        let is_back = is_like(entry.target, first.before) || is_like(entry.target, first.base);
        if !is_back || is_like(entry.target, last.result) {
            return None;
        }
        paths.push(path.clone());
    }
    (!paths.is_empty()).then_some(paths)
}

/// Rule 3. Makes `now` the result of a path's last apply, so that the revert is not reported again, and never counts for rule 2.
pub fn note_revert(log: &mut Vec<Applied>, now: Node) {
    let last = log.last().cloned();
    log.extend(last.map(|last| Applied {
        base: last.source,
        before: now,
        result: now,
        ..last
    }));
}

/// Returns the entries of a record as they are stored, within the limits.
pub fn flatten(record: &Record) -> Vec<Applied> {
    let depth = (MAX_ENTRIES / record.len().max(1)).clamp(1, MAX_DEPTH);
    record
        .values()
        .flat_map(|log| &log[log.len().saturating_sub(depth)..])
        .cloned()
        .collect()
}
