//! Finds what the target could not take, or what would surprise its user, before a plan is written.

use std::collections::{BTreeMap, BTreeSet};

use client::{diff::OLD_GUEST_ADVICE, failure::Failure};
use tree::{Change, Kind, MAX_BYTES, git::IGNORE_FILE, names};
use unicode_normalization::UnicodeNormalization as _;

use super::{Mode, Plan};
use crate::{
    decide::{Conflict, Entry, keep_tree},
    handle::Handle,
    target::Target,
};

impl Plan {
    /// The guest agent of 0.7.0 keeps the owner of a file that it replaces, drops its access list, and asks Git only about the
    /// rules that it has already.
    pub(super) fn check_old_target(&self) -> Result<(), Failure> {
        for change in self.writes() {
            let (before, after) = (change.before, change.after);
            let action = if names::split(&change.path).1 == IGNORE_FILE.as_bytes() {
                "change an ignore rule"
            } else if before.exists() && after.exists() && before.owner != after.owner {
                "change an owner"
            } else if before.kind == Kind::File && change.needs_content() && after.mode & 0o77 != 0
            {
                "replace a file and keep its access list"
            } else {
                continue;
            };
            let path = names::show(&change.path);
            let problem = format!("{path}: the target's guest agent is too old to {action}");
            return Err(Failure::refused(problem, OLD_GUEST_ADVICE));
        }
        Ok(())
    }

    pub(super) fn check_size(&self) -> Result<(), Failure> {
        if let Some(change) = self
            .writes()
            .find(|change| self.mode == Mode::Local && change.before.size > MAX_BYTES)
        {
            let problem = format!(
                "{} is larger than 2 GiB, so its change could not be taken back",
                names::show(&change.path)
            );
            return Err(Failure::refused(problem, "move it away first"));
        }
        let bytes = self
            .contents()
            .iter()
            .fold(0, |sum, (_, node)| node.size.saturating_add(sum));
        if bytes > MAX_BYTES {
            let problem = format!(
                "the changed files have {}, and the limit is 2 GiB",
                units::show_size(bytes)
            );
            return Err(Failure::refused(
                problem,
                "name a smaller directory, or copy large files with `fpagent cp`",
            ));
        }
        Ok(())
    }

    /// Finds new names that differ from another one in their directory only in case, or in the encoding of accents.
    pub(super) async fn check_case(&mut self, target: &mut Target) -> Result<(), Failure> {
        let is_new = |entry: &Entry| entry.result.exists() && !entry.target.exists();
        let new = Vec::from_iter(
            self.entries
                .iter()
                .filter(|(_, entry)| is_new(entry))
                .map(|(path, _)| path.clone()),
        );
        let directories = Vec::from_iter(BTreeSet::from_iter(
            new.iter().map(|path| names::split(path).0.to_vec()),
        ));

        let folded = |path: &[u8]| {
            let (directory, name) = names::split(path);
            (
                directory.to_vec(),
                String::from_iter(names::show(name).to_uppercase().to_lowercase().nfd()),
            )
        };
        let mut taken = BTreeMap::new();
        for (directory, list) in directories
            .iter()
            .zip(target.handle.list(&directories, |list| list).await?)
        {
            let paths = list.iter().map(|name| names::join(directory, name));
            let kept = paths.filter(|path| {
                self.entries
                    .get(path)
                    .is_none_or(|entry| entry.result.exists())
            });
            taken.extend(kept.map(|path| (folded(&path), path)));
        }

        for path in new {
            match taken.insert(folded(&path), path.clone()) {
                // The target has got this very name since it was looked at, which the commit will find.
                Some(other) if other == path => {}
                Some(_) if target.ignores_case => {
                    keep_tree(&mut self.entries, &path, Some(Conflict::Case))
                }
                Some(other) => self.warnings.push(format!(
                    "{} and {} would collide on a file system that ignores case",
                    names::show(&other),
                    names::show(&path),
                )),
                None => {}
            }
        }
        Ok(())
    }

    pub(super) async fn check_open_files(&mut self, target: &mut Handle) -> Result<(), Failure> {
        let is_replaced = |change: &Change| {
            change.before.kind == Kind::File && !change.after.has_content_of(&change.before)
        };
        let replaced = Vec::from_iter(self.writes().filter(is_replaced).map(|change| change.path));
        if replaced.is_empty() {
            return Ok(());
        }

        for (path, program) in target.open_files(replaced).await? {
            self.warnings.push(format!(
                "{program:.100} has {:.1000} open, and keeps the old content until it is restarted: only files are applied, \
                 not processes or the state of a database",
                names::show(&path),
            ));
        }
        Ok(())
    }
}
