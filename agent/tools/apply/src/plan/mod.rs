//! Gathers what the three directories have, plans the changes, and writes them.

mod checks;
mod report;

use std::collections::{BTreeMap, BTreeSet};

use client::failure::Failure;
use guest::files::check::stays_within;
use proto::v1::{ApplyOptions, OnConflict};
use tokio::try_join;
use tree::{Applied, Change, Chunk, Commit, IgnoreFiles, Kind, Node, git::IGNORE_FILE, names};

use crate::{
    decide::{Conflict, Entries, Entry, Rules, settle_directories},
    earlier::{self, Edit, Record, Records, is_like},
    handle::Handle,
    select::{LeftOut, Selection, with_directories},
    source::Source,
    target::Target,
    texts::Texts,
    whole,
};

/// Limit for the texts that were merged by lines, which stay in memory until they are written. Also for the
/// `.gitignore` files.
const MAX_MERGED: usize = 64 << 20;

pub struct Plan {
    options: ApplyOptions,
    mode: Mode,
    entries: Entries,
    left_out: BTreeMap<Vec<u8>, LeftOut>,
    records: Records,
    /// See [`Source::at`].
    at: u128,
    was_interrupted: bool,
    base: String,
    warnings: Vec<String>,
    is_written: bool,
    /// True once the target has all that the plan has for it, even if that is nothing.
    is_carried_out: bool,
}

/// What an apply has done with a change of its source.
pub(crate) enum Fate {
    /// The target has dealt with this version.
    Applied(Node),
    Ignored,
    LeftOut,
    Pending,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    IntoVm,
    /// The target is on the user's computer, which must be protected from the source.
    Local,
    /// The source is the target's own past.
    Undo,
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
        let (records, was_interrupted) = recall(source, target).await?;
        let mode = if target.is_local() {
            Mode::Local
        } else {
            Mode::IntoVm
        };

        let mut selection = Selection::of(source, records.paths()).await?;
        if !options.include_ignored {
            let draft = Self::empty(source, mode, records.clone(), options);
            let planned = draft.ignore_files(source, target, &selection).await?;
            selection.ignore(
                target
                    .handle
                    .ignored(selection.questions(), planned)
                    .await?,
            );
        }

        let mut plan = Self::empty(source, mode, records, options);
        plan.was_interrupted = was_interrupted;
        let paths = with_directories(selection.changed().chain(&selection.recorded))?;
        plan.merge(source, target, paths).await?;
        if mode == Mode::Local {
            plan.check_case(target).await?;
        }
        plan.keep_whole(source, target, selection).await?;

        if target.handle.is_old() {
            plan.check_old_target()?;
        }
        plan.check_size()?;
        plan.check_open_files(&mut target.handle).await?;
        Ok(plan)
    }

    /// Plans to take back the apply `source.at` of `received`, which has changed `paths`.
    pub(crate) async fn undo(
        source: &mut Source,
        target: &mut Target,
        paths: Vec<Vec<u8>>,
        received: Record,
        options: ApplyOptions,
    ) -> Result<Self, Failure> {
        let mut plan = Self::empty(source, Mode::Undo, Records::default(), options);
        plan.merge(source, target, paths).await?;
        plan.records.received = received;
        plan.check_open_files(&mut target.handle).await?;
        Ok(plan)
    }

    fn empty(source: &Source, mode: Mode, records: Records, options: ApplyOptions) -> Self {
        Self {
            options,
            mode,
            entries: Entries::new(),
            left_out: BTreeMap::new(),
            records,
            at: source.at,
            was_interrupted: false,
            base: source.base.clone(),
            warnings: source.warnings.clone(),
            is_written: false,
            is_carried_out: false,
        }
    }

    fn rules(&self) -> Rules {
        // A hostile guest must not open the user's files to others.
        Rules {
            on_conflict: self.options.on_conflict(),
            granted: if self.mode == Mode::Local {
                0o1755
            } else {
                0o1777
            },
            carries_owners: self.mode != Mode::Local,
        }
    }

    /// Returns the `.gitignore` files that the apply is going to write. They decide what else it looks at.
    async fn ignore_files(
        mut self,
        source: &mut Source,
        target: &mut Target,
        selection: &Selection,
    ) -> Result<IgnoreFiles, Failure> {
        let is_ignore_file = |path: &&Vec<u8>| names::split(path).1 == IGNORE_FILE.as_bytes();
        let mut files = IgnoreFiles::new();
        if !selection
            .changed()
            .chain(&selection.recorded)
            .any(|path| is_ignore_file(&path))
        {
            return Ok(files);
        }

        // Whether an earlier apply was discarded depends on all of its paths.
        let needed = selection
            .changed()
            .filter(|path| is_ignore_file(path) || self.records.received.contains_key(*path));
        let paths = with_directories(needed.chain(&selection.recorded))?;
        self.merge(source, target, paths).await?;

        let mut texts = Texts {
            source,
            target: &mut target.handle,
        };
        for (path, entry) in self
            .entries
            .iter()
            .filter(|(path, entry)| is_ignore_file(path) && entry.is_written())
        {
            files.insert(path.clone(), texts.read(path, entry, &entry.result).await?);
            check_rules_size(&files)?;
        }
        Ok(files)
    }

    /// Decides what each of `paths` becomes.
    async fn merge(
        &mut self,
        source: &mut Source,
        target: &mut Target,
        paths: Vec<Vec<u8>>,
    ) -> Result<(), Failure> {
        self.entries = look_at(paths, source, &mut target.handle).await?;
        let is_parent = target.is_parent;
        let mut texts = Texts {
            source,
            target: &mut target.handle,
        };

        self.update_records(&mut texts).await?;
        for (path, entry) in &mut self.entries {
            entry.base = self.records.base(path, entry);
        }
        self.leave_out_unsafe(texts.source, is_parent).await?;
        self.merge_leaves(&mut texts).await?;

        let lost = self
            .entries
            .iter_mut()
            .filter(|(_, entry)| entry.loses_directory());
        let (paths, entries): (Vec<_>, Vec<_>) =
            lost.map(|(path, entry)| (path.clone(), entry)).unzip();
        for (entry, count) in entries
            .into_iter()
            .zip(texts.target.list(&paths, |names| names.len()).await?)
        {
            entry.target_names = count;
        }
        let rules = self.rules();
        settle_directories(&mut self.entries, rules);
        Ok(())
    }

    /// Compares the target with its records, by rules 2 and 3 of [`earlier`].
    async fn update_records(&mut self, texts: &mut Texts<'_>) -> Result<(), Failure> {
        let Records {
            received,
            inherited,
            ..
        } = &mut self.records;
        // What the target no longer has of another VM is offered again.
        forget_missing(inherited, &self.entries, texts).await?;
        if self.options.again {
            return forget_missing(received, &self.entries, texts).await;
        }

        let discarded = earlier::forget_discarded(received, &self.entries);
        let mut reverted = Vec::new();
        for (path, log) in received {
            if let (Some(entry), Some(last)) = (self.entries.get(path), log.last())
                && first_missing(texts, entry, log, last.result)
                    .await?
                    .is_some()
            {
                earlier::note_revert(log, entry.target);
                reverted.push(path.clone());
            }
        }
        self.warnings.extend(listed(&discarded).map(|paths| {
            format!(
                "the target has discarded an earlier apply to {paths}, which therefore comes again"
            )
        }));
        self.warnings.extend(listed(&reverted).map(|paths| {
            format!(
                "the target has taken back what an earlier apply did to {paths}; --again repeats it"
            )
        }));
        Ok(())
    }

    /// `is_parent` is true if the root is above what the user has named.
    async fn leave_out_unsafe(
        &mut self,
        source: &mut Source,
        is_parent: bool,
    ) -> Result<(), Failure> {
        for (path, entry) in &mut self.entries {
            let why = match entry.source.kind {
                _ if entry.source.has_content_of(&entry.base) => continue,
                Kind::Special => LeftOut::Special,
                Kind::Link if self.mode == Mode::Local => {
                    let depth = names::with_ancestors(path)
                        .count()
                        .checked_sub(1 + usize::from(is_parent));
                    let link = source.after.read_frozen(path, &entry.source).await?;
                    if depth.is_some_and(|depth| stays_within(depth, &link)) {
                        continue;
                    }
                    LeftOut::EscapingLink
                }
                _ => continue,
            };
            self.left_out.insert(path.clone(), why);
            entry.left_out = Some(std::mem::replace(&mut entry.source, entry.base));
        }
        Ok(())
    }

    async fn merge_leaves(&mut self, texts: &mut Texts<'_>) -> Result<(), Failure> {
        let rules = self.rules();
        let records = &self.records;
        let mut merged_bytes = 0;
        for (path, entry) in &mut self.entries {
            if texts
                .has_markers(path, entry, records.received.get(path), entry.target)
                .await?
                || texts
                    .has_markers(path, entry, records.sent.get(path), entry.source)
                    .await?
            {
                entry.withhold(Conflict::Markers);
                continue;
            }
            if entry.merge_leaf(rules) {
                texts.merge(path, entry, rules.on_conflict).await?;
            }

            let applies = Vec::from_iter(records.timeline(path).into_iter().map(|(one, _)| one));
            let change = Edit::new(entry.target, entry.result);
            let own_edits = records.own_edits(path, entry);
            entry.may_drop_work = texts
                .find_reverted(path, entry, &applies, &own_edits, change)
                .await?
                .is_some();

            merged_bytes += entry.merged.as_ref().map_or(0, Vec::len);
            if merged_bytes > MAX_MERGED {
                return Err(Failure::refused(
                    "the files that both sides have changed have more than 64 MiB",
                    "name a smaller directory",
                ));
            }
        }

        records.suspect_companions(&mut self.entries);
        self.entries
            .values_mut()
            .for_each(|entry| entry.protect_work(rules));
        Ok(())
    }

    /// Turns each change of which only a half could be carried into a conflict.
    async fn keep_whole(
        &mut self,
        source: &mut Source,
        target: &mut Target,
        selection: Selection,
    ) -> Result<(), Failure> {
        let rules = self.rules();
        for path in self.left_out.keys() {
            whole::keep_replaced(&mut self.entries, path, rules);
        }

        // With a preference for the source, the user accepts the deletion of what has moved out of sight.
        let searched = (rules.on_conflict != OnConflict::Source).then_some(&selection);
        let mut texts = Texts {
            source,
            target: &mut target.handle,
        };
        let mut moves = texts.moves(&self.entries, searched).await?;
        for path in source
            .moved_away
            .iter()
            .filter(|path| searched.is_some() && self.entries.contains_key(*path))
        {
            moves.entry(path.clone()).or_default();
        }
        whole::keep_moved(&mut self.entries, &moves, rules);
        whole::keep_protection(&mut self.entries, &moves, rules);

        for mount in selection.mounts {
            let conflict = rules.unless_overruled(Conflict::Mount);
            self.entries.insert(
                mount,
                Entry {
                    conflict,
                    ..Entry::default()
                },
            );
        }
        self.left_out.extend(selection.left_out);
        Ok(())
    }

    fn writes(&self) -> impl Iterator<Item = Change> {
        let written = self.entries.iter().filter(|(_, entry)| entry.is_written());
        written.map(|(path, entry)| Change {
            path: path.clone(),
            before: entry.target,
            after: entry.result,
            inherits_owner: self.mode == Mode::Local
                && (!entry.target.exists() || entry.result.is_directory()),
        })
    }

    /// The entries that are written, or whose source has changed since the last apply and is dealt with by this one.
    fn settled(&self) -> impl Iterator<Item = (&Vec<u8>, &Entry)> {
        let is_new = |entry: &Entry| {
            entry.is_written()
                || !entry.source.has_content_of(&entry.base)
                || entry.source.mode != entry.base.mode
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
            self.is_carried_out = self.may_write();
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
                earlier: earlier::flatten(&self.records.received),
                applied: self.new_record(),
            })
            .await?;
        self.is_carried_out = edited.is_empty();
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
        let mut record = self.records.received.clone();
        if self.mode == Mode::Undo {
            for (path, log) in &mut record {
                log.retain(|one| {
                    one.at < self.at
                        || self
                            .entries
                            .get(path)
                            .is_some_and(|entry| entry.is_withheld)
                });
            }
            return earlier::flatten(&record);
        }

        for (path, entry) in self.settled() {
            record.entry(path.clone()).or_default().push(Applied {
                path: path.clone(),
                at: self.at,
                base: entry.base,
                source: entry.source,
                before: entry.target,
                result: entry.result,
            });
        }
        earlier::flatten(&record)
    }

    pub(crate) fn fate(&self, path: &[u8]) -> Fate {
        let entry = self.entries.get(path);
        let is_open = entry.is_some_and(|entry| entry.is_withheld && entry.conflict.is_some());
        let left_out = names::with_ancestors(path).find_map(|part| self.left_out.get(part));
        match (left_out, entry) {
            _ if is_open || !self.is_carried_out => Fate::Pending,
            (Some(LeftOut::Ignored), _) => Fate::Ignored,
            (None, Some(entry)) => Fate::Applied(entry.source.leaf()),
            _ => Fate::LeftOut,
        }
    }
}

/// Reads what the two sides know of each other, and whether the last apply was interrupted.
async fn recall(source: &mut Source, target: &mut Target) -> Result<(Records, bool), Failure> {
    let mut records = Records::default();
    for (vm, left_at) in source.ancestors.iter().rev() {
        for (path, mut log) in target
            .handle
            .recall(&source.key(vm), &source.root)
            .await?
            .applied
        {
            log.retain(|one| one.at < *left_at);
            if !log.is_empty() {
                records.inherited.entry(path).or_default().extend(log);
            }
        }
    }
    if let Some(vm) = target.vm.as_ref().filter(|vm| **vm != source.vm) {
        records.sent = source
            .after
            .recall(&source.key(vm), &target.root)
            .await?
            .applied;
    }

    // The last record that the target recalls is the one that it writes.
    let own = target
        .handle
        .recall(&source.key(&source.vm), &source.root)
        .await?;
    records.received = own.applied;
    Ok((records, own.was_interrupted))
}

/// Returns the index of the first apply in `log` whose change the version `complete` has, and the target has reverted.
async fn first_missing(
    texts: &mut Texts<'_>,
    entry: &Entry,
    log: &[Applied],
    complete: Node,
) -> Result<Option<usize>, Failure> {
    let edits = Vec::from_iter(log.iter().map(|one| Edit::new(one.base, one.source)));
    let change = Edit::new(complete, entry.target);
    texts
        .find_reverted(&log[0].path, entry, &Vec::from_iter(log), &edits, change)
        .await
}

/// Forgets the applies whose changes the target has reverted or rejected. The rest stays, so that the source can take it back.
async fn forget_missing(
    record: &mut Record,
    entries: &Entries,
    texts: &mut Texts<'_>,
) -> Result<(), Failure> {
    for (path, log) in record {
        if let (Some(entry), Some(last)) = (entries.get(path), log.last()) {
            let reverted = first_missing(texts, entry, log, last.source).await?;
            let rejected = log.iter().position(|one| {
                is_like(one.result, one.before) && !is_like(one.result, one.source)
            });
            log.truncate(
                reverted
                    .into_iter()
                    .chain(rejected)
                    .min()
                    .unwrap_or(log.len()),
            );
        }
    }
    Ok(())
}

pub(crate) fn check_rules_size(files: &IgnoreFiles) -> Result<(), Failure> {
    if files.values().map(Vec::len).sum::<usize>() > MAX_MERGED {
        return Err(Failure::refused(
            "the .gitignore files have more than 64 MiB",
            "pass --include-ignored",
        ));
    }
    Ok(())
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

/// Names the first of `paths`, and counts the others.
fn listed(paths: &[Vec<u8>]) -> Option<String> {
    let (first, others) = paths.split_first()?;
    Some(match others.len() {
        0 => names::show(first),
        count => format!("{} and {count} more", names::show(first)),
    })
}
