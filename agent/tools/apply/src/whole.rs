//! Stops a deletion whose other half is not applied, and keeps a moved file as protected as it was.
//!
//! Paths are merged one by one, but a move or a replacement is a deletion at one path and an addition at another. If only the
//! deletion went ahead, the target would lose files that the source still has.

use std::collections::BTreeSet;

use rustix::process::getegid;
use tree::names;

use crate::{
    decide::{Conflict, Entries, Entry, Rules, keep_tree},
    moves::Moves,
};

/// A file that becomes a link counts too, because the link may lead to its new path.
pub fn is_deleted(entry: &Entry) -> bool {
    entry.target.has_content() && entry.result.kind != entry.target.kind
}

/// True if the target gets what the source has at this path, or has it already.
pub fn arrives(entry: &Entry) -> bool {
    let is_there = entry.is_written() || entry.target.has_content_of(&entry.source);
    is_there && !entry.is_overruled && entry.left_out.is_none()
}

/// The permissions that the target has taken from the group and from others.
pub fn taken_permissions(entry: &Entry) -> u32 {
    entry.base.mode & !entry.target.mode & 0o077
}

/// Passes on to a moved file what the target has done to protect it at its old path.
pub fn keep_protection(entries: &mut Entries, moves: &Moves, rules: Rules) {
    for (old, new) in moves
        .iter()
        .flat_map(|(old, all)| all.iter().map(move |new| (old, new)))
    {
        if !entries.get(new).is_some_and(Entry::is_written) {
            continue;
        }
        let Entry { base, target, .. } = entries[old];
        let mut taken = taken_permissions(&entries[old]);
        if !rules.carries_owners && target.owner.1 != getegid().as_raw() {
            // The new file may belong to another group, which must get no more than everyone.
            taken |= 0o070 & !(target.mode << 3);
        }
        // A resemblance is reason enough to take permissions away, but not to give a file to someone.
        let is_certain =
            entries[new].source.has_content_of(&base) || names::split(old).1 == names::split(new).1;
        let new_owner = |old: &Entry| {
            (rules.carries_owners && is_certain && old.target.owner != old.base.owner)
                .then_some(old.target.owner)
        };

        let mut new_directories = names::with_ancestors(new).skip(1);
        for directory in names::with_ancestors(old).skip(1) {
            if names::with_ancestors(new).any(|part| part == directory) {
                break;
            }
            let closed = taken_permissions(&entries[directory]);
            let owner = new_owner(&entries[directory]);
            match new_directories
                .next()
                .and_then(|path| entries.get_mut(path))
            {
                Some(created) if !created.target.exists() => {
                    created.result.mode &= !closed;
                    created.result.owner = owner.unwrap_or(created.result.owner);
                }
                // Without `x` on the directory, a class of users could not reach the file at all.
                _ => taken |= 0o7 * (closed & 0o011),
            }
        }

        let owner = new_owner(&entries[old]);
        if let Some(entry) = entries.get_mut(new) {
            entry.result.mode &= !taken;
            if let Some(owner) = owner.filter(|_| !entry.target.exists()) {
                entry.result.owner = owner;
            }
        }
    }
}

/// Keeps the files below `path`, where the source has something that is left out.
pub fn keep_replaced(entries: &mut Entries, path: &[u8], rules: Rules) {
    // `0` follows `/` in ASCII.
    let mut below = entries.range([path, b"/"].concat()..[path, b"0"].concat());
    if below.any(|(_, entry)| entry.is_written()) {
        keep_tree(entries, path, rules.unless_overruled(Conflict::Replaced));
    }
}

/// Keeps each moved file, unless the target gets it at one of its new paths.
pub fn keep_moved(entries: &mut Entries, moves: &Moves, rules: Rules) {
    // Keeping a directory can block the new path of another move, so this repeats until nothing is found.
    loop {
        let moved = moves.iter().filter(|(old, new)| {
            is_deleted(&entries[*old])
                && !new
                    .iter()
                    .any(|path| entries.get(path).is_some_and(arrives))
        });

        // A file can only stay if the directories above it do.
        let is_removed = |part: &&[u8]| entries[*part].result.kind != entries[*part].target.kind;
        let kept = BTreeSet::from_iter(moved.filter_map(|(path, _)| {
            Some(
                names::with_ancestors(path)
                    .filter(is_removed)
                    .last()?
                    .to_vec(),
            )
        }));
        if kept.is_empty() {
            return;
        }
        for path in kept {
            keep_tree(entries, &path, rules.unless_overruled(Conflict::Moved));
        }
    }
}
