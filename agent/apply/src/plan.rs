//! Gathers what the three directories have, plans the changes, and writes them.

use std::collections::{BTreeMap, BTreeSet};

use client::failure::Failure;
use guest::files::check::stays_within;
use proto::v1::{ApplyOptions, ApplyResponse, FileChange, OnConflict};
use tokio::try_join;
use tree::{Applied, Change, Chunk, Commit, Kind, MAX_BYTES, Node, names};
use unicode_normalization::UnicodeNormalization as _;

use crate::{
    decide::{Conflict, Entries, Entry, Rules, keep_tree, settle_directories},
    earlier::{self, Missing, Record},
    handle::{Handle, Recalled},
    select::{LeftOut, Selection},
    source::Source,
    target::Target,
    texts::{Receiver, Texts},
};

/// Limit for the texts that were merged by lines, which stay in memory until they are written.
const MAX_MERGED: usize = 64 << 20;

pub struct Plan {
    options: ApplyOptions,
    is_local: bool,
    entries: Entries,
    left_out: BTreeMap<Vec<u8>, LeftOut>,
    /// The target's record of earlier applies.
    applied: Record,
    /// See [`Source::at`].
    at: u128,
    was_interrupted: bool,
    base: String,
    warnings: Vec<String>,
    is_written: bool,
}

impl Plan {
    /// Changes nothing. The directories of `source` and `target` are open.
    pub async fn new(
        source: &mut Source,
        target: &mut Target,
        options: ApplyOptions,
    ) -> Result<Self, Failure> {
        // A plan that is made during another apply would only find conflicts.
        target.handle.lock().await?;

        // The last record that the target recalls is the one that it writes.
        let mut inherited = Record::new();
        for (vm, left_at) in source.ancestors.iter().rev() {
            let record = target
                .handle
                .recall(&source.key(vm), &source.root)
                .await?
                .applied;
            inherited.extend(record.into_iter().filter(|(_, one)| one.at < *left_at));
        }
        let Recalled {
            applied,
            was_interrupted,
        } = target
            .handle
            .recall(&source.key(&source.vm), &source.root)
            .await?;
        let sent = match target.vm.as_ref().filter(|vm| **vm != source.vm) {
            Some(vm) => {
                source
                    .after
                    .recall(&source.key(vm), &target.root)
                    .await?
                    .applied
            }
            None => Record::new(),
        };

        let ignoring = (!options.include_ignored).then_some(&mut target.handle);
        let mut selection = Selection::of(source, ignoring).await?;
        selection.add_recorded(
            source,
            applied.keys().chain(sent.keys()).chain(inherited.keys()),
        )?;

        let mut plan = Self {
            options,
            is_local: target.is_local(),
            entries: look_at(selection.paths(), source, &mut target.handle).await?,
            left_out: selection.left_out,
            applied,
            at: source.at,
            was_interrupted,
            base: source.base.clone(),
            warnings: source.warnings.clone(),
            is_written: false,
        };
        plan.continue_earlier_applies(
            Texts {
                source,
                target: &mut target.handle,
            },
            inherited,
            sent,
        )
        .await?;
        plan.leave_out_unsafe(source, target).await?;
        plan.merge(source, &mut target.handle).await?;

        plan.check_size()?;
        if plan.is_local {
            plan.check_case(target).await?;
        }
        plan.check_open_files(&mut target.handle).await?;
        Ok(plan)
    }

    fn rules(&self) -> Rules {
        // A hostile guest must not open the user's files to others.
        Rules {
            on_conflict: self.options.on_conflict(),
            granted: if self.is_local { 0o1755 } else { 0o1777 },
        }
    }

    /// `inherited` is the target's record of the VMs that the source comes from, and `sent` the source's record of the target.
    async fn continue_earlier_applies(
        &mut self,
        mut texts: Texts<'_>,
        mut inherited: Record,
        mut sent: Record,
    ) -> Result<(), Failure> {
        // What the target no longer has of another VM is offered again.
        let lacking = texts
            .lacking(&inherited, &self.entries, Receiver::Target)
            .await?;
        earlier::forget_missing(&mut inherited, &self.entries, &lacking);

        let lacking = texts
            .lacking(&self.applied, &self.entries, Receiver::Target)
            .await?;
        if self.options.again {
            earlier::forget_missing(&mut self.applied, &self.entries, &lacking);
        } else {
            let Missing {
                discarded,
                reverted,
            } = earlier::forget_discarded(&mut self.applied, &self.entries, &lacking);
            self.warnings.extend(listed(&discarded).map(|paths| format!("the target has discarded an earlier apply to {paths}, which therefore comes again")));
            self.warnings.extend(listed(&reverted).map(|paths| format!("the target has taken back what an earlier apply did to {paths}; --again repeats it")));
        }

        // A later apply in this direction has superseded these.
        sent.retain(|path, one| self.applied.get(path).is_none_or(|later| later.at < one.at));
        let lacking = texts
            .lacking(&sent, &self.entries, Receiver::Source)
            .await?;
        earlier::mark_dropped(&mut self.entries, &sent, &lacking);

        earlier::advance_bases(&mut self.entries, &[&inherited, &self.applied, &sent]);
        Ok(())
    }

    async fn leave_out_unsafe(
        &mut self,
        source: &mut Source,
        target: &Target,
    ) -> Result<(), Failure> {
        for (path, entry) in &mut self.entries {
            let why = match entry.source.kind {
                _ if entry.source.has_content_of(&entry.base) => continue,
                Kind::Special => LeftOut::Special,
                Kind::Link if self.is_local => {
                    let depth = names::with_ancestors(path)
                        .count()
                        .checked_sub(1 + usize::from(target.is_parent));
                    let link = source.after.read_frozen(path, &entry.source).await?;
                    if depth.is_some_and(|depth| stays_within(depth, &link)) {
                        continue;
                    }
                    LeftOut::EscapingLink
                }
                _ => continue,
            };
            self.left_out.insert(path.clone(), why);
            entry.source = entry.base;
        }
        Ok(())
    }

    async fn merge(&mut self, source: &mut Source, target: &mut Handle) -> Result<(), Failure> {
        let rules = self.rules();
        let mut merged_bytes = 0;
        for (path, entry) in &mut self.entries {
            if entry.merge_leaf(rules) {
                Texts { source, target }
                    .merge(path, entry, rules.on_conflict)
                    .await?;
            }
            entry.protect_work(rules);

            merged_bytes += entry.merged.as_ref().map_or(0, Vec::len);
            if merged_bytes > MAX_MERGED {
                return Err(Failure::refused(
                    "the files that both sides have changed have more than 64 MiB",
                    "name a smaller directory",
                ));
            }
        }

        let lost = self
            .entries
            .iter_mut()
            .filter(|(_, entry)| entry.loses_directory());
        let (paths, entries): (Vec<_>, Vec<_>) =
            lost.map(|(path, entry)| (path.clone(), entry)).unzip();
        for (entry, count) in entries
            .into_iter()
            .zip(target.list(&paths, |names| names.len()).await?)
        {
            entry.target_names = count;
        }
        settle_directories(&mut self.entries, rules);
        Ok(())
    }

    fn check_size(&self) -> Result<(), Failure> {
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
    async fn check_case(&mut self, target: &mut Target) -> Result<(), Failure> {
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

    async fn check_open_files(&mut self, target: &mut Handle) -> Result<(), Failure> {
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

    fn writes(&self) -> impl Iterator<Item = Change> {
        let written = self.entries.iter().filter(|(_, entry)| entry.is_written());
        written.map(|(path, entry)| Change {
            path: path.clone(),
            before: entry.target,
            after: entry.result,
            inherits_owner: self.is_local
                && (!entry.target.exists() || entry.result.is_directory()),
        })
    }

    /// The entries whose source has changed since the last apply, and is dealt with by this one.
    fn settled(&self) -> impl Iterator<Item = (&Vec<u8>, &Entry)> {
        let is_new = |entry: &Entry| {
            !entry.source.has_content_of(&entry.base) || entry.source.mode != entry.base.mode
        };
        self.entries
            .iter()
            .filter(move |(_, entry)| !entry.is_withheld && is_new(entry))
    }

    /// The source's contents that the target needs: to write them, or as the bases of later merges.
    fn contents(&self) -> Vec<(&[u8], Node)> {
        let mut hashes = BTreeSet::new();
        let needed = self.settled().filter(
            |(
                _,
                Entry {
                    target,
                    source,
                    result,
                    ..
                },
            )| {
                let is_written = result.hash == source.hash && !result.has_content_of(target);
                source.has_content() && (is_written || source.is_text) && hashes.insert(source.hash)
            },
        );
        needed
            .map(|(path, entry)| (path.as_slice(), entry.source))
            .collect()
    }

    fn has_conflict(&self) -> bool {
        self.entries.values().any(|entry| entry.conflict.is_some())
    }

    /// True unless a conflict or a dry run prevents the write.
    fn may_write(&self) -> bool {
        let is_stopped =
            self.has_conflict() && self.options.on_conflict() == OnConflict::Unspecified;
        !is_stopped && !self.options.dry_run
    }

    /// True if [`Self::write`] changes the target's files, and not only its record.
    pub fn changes_files(&self) -> bool {
        self.may_write() && self.writes().next().is_some()
    }

    /// Writes the changes, unless a conflict or a dry run prevents that. `target` has the root and the record of the plan.
    pub async fn write(&mut self, source: &mut Source, target: &mut Handle) -> Result<(), Failure> {
        if !self.may_write() || self.settled().next().is_none() && !self.was_interrupted {
            return Ok(());
        }

        source.after.send(&self.contents(), target).await?;
        for entry in self.entries.values_mut() {
            if let Some(text) = entry.merged.take() {
                target
                    .put(vec![Chunk {
                        hash: entry.result.hash,
                        offset: 0,
                        bytes: text.into(),
                    }])
                    .await?;
            }
        }

        let edited = target
            .commit(Commit {
                writes: self.writes().collect(),
                earlier: self.applied.values().cloned().collect(),
                applied: self.new_record(),
            })
            .await?;
        self.is_written = edited.is_empty() && self.changes_files();

        let edited = BTreeSet::from_iter(edited);
        let written = self.entries.values_mut().filter(|entry| entry.is_written());
        for (_, entry) in written
            .enumerate()
            .filter(|(index, _)| edited.contains(index))
        {
            entry.withhold(Conflict::Edited);
        }
        Ok(())
    }

    fn new_record(&self) -> Vec<Applied> {
        let mut record = self.applied.clone();
        for (path, entry) in self.settled() {
            let original = record
                .get(path)
                .map_or(entry.target, |earlier| earlier.original);
            record.insert(
                path.clone(),
                Applied {
                    path: path.clone(),
                    at: self.at,
                    base: entry.base,
                    source: entry.source,
                    original,
                    before: entry.target,
                    result: entry.result,
                },
            );
        }
        record.into_values().collect()
    }

    /// Describes the plan, and whether it was written.
    pub fn report(self) -> ApplyResponse {
        let mut changes = BTreeMap::new();
        for (path, why) in &self.left_out {
            let action = if *why == LeftOut::Ignored {
                "ignored"
            } else {
                "skipped"
            };
            changes.insert(
                path.clone(),
                FileChange {
                    action: action.into(),
                    path: names::show(path),
                    detail: why.reason().into(),
                },
            );
        }

        // A directory that comes or goes with its entries needs no line of its own.
        let written = self.entries.iter().filter(|(_, entry)| entry.is_written());
        let parents = BTreeSet::from_iter(written.map(|(path, _)| names::split(path).0));
        for (path, entry) in &self.entries {
            let is_implied = parents.contains(path.as_slice())
                && (!entry.target.exists() || !entry.result.exists());
            if entry.conflict.is_some() || entry.is_overruled || entry.is_written() && !is_implied {
                changes.insert(path.clone(), describe(path, entry));
            }
        }

        ApplyResponse {
            changes: changes.into_values().collect(),
            conflicts: self
                .entries
                .values()
                .filter(|entry| entry.conflict.is_some())
                .count() as u32,
            written: self.is_written,
            base: self.base,
            warnings: self.warnings,
            saved: String::new(),
        }
    }
}

async fn look_at(
    paths: Vec<Vec<u8>>,
    source: &mut Source,
    target: &mut Handle,
) -> Result<Entries, Failure> {
    let (bases, sources, targets) = try_join!(
        source.before.stat(&paths),
        source.after.stat(&paths),
        target.stat(&paths)
    )?;
    let versions = bases.into_iter().zip(sources).zip(targets);
    let entries = versions.map(|((base, source), target)| Entry {
        base,
        true_base: base,
        target,
        source,
        ..Entry::default()
    });
    Ok(paths.into_iter().zip(entries).collect())
}

fn describe(path: &[u8], entry: &Entry) -> FileChange {
    let Entry {
        base,
        target,
        source,
        result,
        ..
    } = entry;
    let has_both = [target, source]
        .iter()
        .all(|side| side.kind == Kind::File && !side.has_content_of(base));
    let action = match (target.exists(), result.exists()) {
        _ if entry.conflict.is_some() => "conflict",
        _ if !entry.is_written() => "skipped",
        (false, _) => "added",
        (_, false) => "deleted",
        _ if has_both && !result.has_content_of(source) => "merged",
        _ => "changed",
    };

    let detail = match entry.conflict {
        Some(conflict) => conflict.reason().to_owned(),
        None if entry.is_overruled => "the target wins its conflict".to_owned(),
        None if target.kind == result.kind && target.mode != result.mode => {
            format!("mode {:o} -> {:o}", target.mode, result.mode)
        }
        None if result.kind == Kind::File && source.mode & 0o6000 != 0 => {
            "without its set-id bits".to_owned()
        }
        None => String::new(),
    };
    let is_directory = if result.exists() {
        result.is_directory()
    } else {
        target.is_directory()
    };
    FileChange {
        action: action.into(),
        path: names::show(path) + if is_directory { "/" } else { "" },
        detail,
    }
}

/// Names the first of `paths`, and counts the others.
fn listed(paths: &[Vec<u8>]) -> Option<String> {
    let (first, others) = paths.split_first()?;
    Some(match others.len() {
        0 => names::show(first),
        count => format!("{} and {count} more", names::show(first)),
    })
}
