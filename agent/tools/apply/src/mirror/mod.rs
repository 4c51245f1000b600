//! Keeps a directory of a VM equal to a worktree, for `fpagent dev`. [`tree::mirror`] describes the guest's side.
//!
//! A sync has two halves, and both measure from the guest's *base*, the state of the last sync:
//!
//! 1. [`Mirror::bring_back`] applies what the guest has changed, by the rules of any apply to this computer. The base then
//!    takes the guest's versions.
//! 2. [`Mirror::send`] writes whatever the worktree has that the base has not. It overwrites nothing but the base's versions.
//!
//! An undo of the VM returns to the end of a command, when its changes had not come back yet. They would come a second time,
//! even if the user has deleted them since. So the worktree remembers which changes have returned from which base. Between two
//! `exec` commands there is no sync, so an undo can also restore versions that it has never seen. It knows those by their times,
//! and lets the user decide: they may be drafts that a later command has replaced, or the only copy of some work.

mod link;
mod overtaken;
mod worktree;

use std::{collections::BTreeSet, os::unix::ffi::OsStrExt as _, time::SystemTime};

use client::failure::Failure;
use proto::v1::{ApplyOptions, ApplyResponse, OnConflict};
use tree::{
    IgnoreFiles, Kind, Node, Reply, Request, git,
    mirror::{self, Base, Listing, MirrorRequest, Revision, Status, Synced, Update, Verdicts},
    names,
};
use ulid::Ulid;

pub use self::{link::Link, overtaken::Writer, worktree::Worktree};
use self::{overtaken::Version, worktree::local};
use crate::{
    handle::{Handle, garbled, is_sane},
    plan::{Fate, Plan},
    source::Source,
    target::Target,
};

/// Limit for the levels of new directories.
const MAX_DEPTH: usize = 256;

/// A mirror, as it was at the last look.
pub struct Mirror<'a> {
    link: Link,
    worktree: &'a Worktree,
    /// Its `changes` are those that are not dealt with yet.
    pub status: Status,
    base: Base,
    /// True if the guest is a new fork of a snapshot that other worktrees share.
    is_new: bool,
}

impl<'a> Mirror<'a> {
    /// Asks the guest what it has changed. See [`Verdicts::refreshed`].
    pub async fn look(
        link: Link,
        worktree: &'a Worktree,
        refreshed: Option<u128>,
    ) -> Result<Self, Failure> {
        let cached = {
            let worktree = worktree.clone();
            tokio::task::spawn_blocking(move || worktree.cached_base())
        };
        let status = status(&link, worktree, refreshed).await?;
        let (token, mut base) = cached.await.map_err(|error| Failure::refused(error, ""))?;

        if token != status.token {
            base = match link.ask(&Request::Mirror(MirrorRequest::Base)).await? {
                Reply::Base(base) if base.iter().all(|(path, one)| is_valid(path, &one.node)) => {
                    base
                }
                _ => return Err(garbled()),
            };
            worktree.cache_base(status.token, &base)?;
        }
        Ok(Self {
            link,
            worktree,
            status,
            base,
            is_new: false,
        })
    }

    /// Applies the guest's changes to the worktree. Those that conflict stay in `status`.
    pub async fn bring_back(
        &mut self,
        options: ApplyOptions,
        writer: Writer,
    ) -> Result<ApplyResponse, Failure> {
        let returned = self.worktree.returned(self.status.token)?;
        let Status {
            token, latest, now, ..
        } = self.status;
        let settled_until = self.worktree.settled_until(token)?;
        let mut update = Update::default();
        let mut new = BTreeSet::new();
        let mut discarded = Vec::new();
        let takes_outdated = matches!(
            options.on_conflict(),
            OnConflict::Source | OnConflict::Markers
        );
        for (path, node) in &self.status.changes {
            let is_own = self.base.get(path).is_some_and(|one| one.is_guests_own);
            // If the clock was set back, times say nothing.
            let is_outdated = settled_until < now
                && self
                    .status
                    .times
                    .get(path)
                    .is_some_and(|time| *time <= settled_until);
            if returned.get(path).is_some_and(|old| old.is_like(node)) || is_own && !node.exists() {
                update.entries.push(accepted(path, *node, false));
            } else if is_outdated && !takes_outdated {
                // An apply may have left a new link out, and the guest then keeps it.
                let is_new_link = node.kind == Kind::Link && !self.base.contains_key(path);
                // A deletion without a known time may also be work after the undo.
                if (node.exists() || self.status.has_missed_events) && !is_new_link {
                    discarded.push(names::show(path));
                }
                update
                    .entries
                    .push(accepted(path, *node, is_own || is_new_link));
            } else {
                new.insert(path.clone());
            }
        }

        if !discarded.is_empty() && options.on_conflict() == OnConflict::Unspecified {
            return Err(Failure::refused(
                format!(
                    "an undo has restored versions that have never come back: {}",
                    discarded.join(", ")
                ),
                "run `fpagent dev` with --theirs to bring them back, or with --ours to discard them",
            ));
        }

        let mut report = ApplyResponse::default();
        let mut is_complete = true;
        if !new.is_empty() {
            for (directory, name) in new.iter().map(|path| names::split(path)) {
                if name.eq_ignore_ascii_case(git::IGNORE_FILE.as_bytes()) {
                    self.worktree.note_ignored(directory).map_err(local)?;
                }
            }

            let plan = self.apply(&new, options, writer).await?;
            let mut settled = Listing::new();
            for path in &new {
                match plan.fate(path) {
                    Fate::Pending => is_complete = false,
                    // Without a base, it counts as new work if Git ever stops ignoring it.
                    Fate::Ignored => {
                        if self.base.contains_key(path) {
                            update.entries.push(accepted(path, Node::default(), false));
                        }
                        update.ignored.push(path.clone());
                    }
                    Fate::LeftOut => {
                        update
                            .entries
                            .push(accepted(path, self.status.changes[path], true));
                    }
                    Fate::Applied(node) => {
                        settled.insert(path.clone(), node);
                        update.entries.push(accepted(path, node, false));
                    }
                }
            }
            self.worktree.note_returned(self.status.token, settled)?;
            report = plan.report();
        }
        let notes = discarded
            .iter()
            .map(|path| format!("the machine's version of {path} is discarded"));
        report.warnings.extend(notes);
        if is_complete && latest > settled_until {
            self.worktree.note_settled(token, latest)?;
        }

        // After an undo, the base needs a new token even without entries: a command may make the same change again.
        let was_undone = !returned.is_empty() || latest < settled_until;
        if !update.entries.is_empty() || !update.ignored.is_empty() || was_undone {
            self.update(update).await?;
        }
        Ok(report)
    }

    async fn apply(
        &self,
        paths: &BTreeSet<Vec<u8>>,
        options: ApplyOptions,
        writer: Writer,
    ) -> Result<Plan, Failure> {
        let mut before = Listing::new();
        for path in paths.iter().flat_map(|path| names::with_ancestors(path)) {
            let is_shared = |one: &&Synced| !one.is_guests_own;
            let file = self.base.get(path).filter(is_shared).map(|one| one.node);
            let has_entries = || mirror::below(&self.base, path).any(|(_, one)| is_shared(&one));
            let directory = Node {
                kind: Kind::Directory,
                ..Node::default()
            };
            if let Some(node) = file.or_else(|| has_entries().then_some(directory)) {
                before.insert(path.to_vec(), node);
            }
        }

        let guest = || Handle::Mirror(self.link.clone());
        let earlier = self.worktree.overtaken()?;
        for path in paths {
            let result = &self.status.changes[path];
            let mut base = before.remove(path).unwrap_or_default();
            if let Some(earlier) = earlier.get(path) {
                base = overtaken::base(&mut guest(), path, result, base, earlier, writer).await?;
            }
            if base.exists() {
                // The guest's file may have permissions that the user has since removed. They are no change.
                base.mode |= result.mode & if base.mode & 0o100 == 0 { 0o666 } else { 0o777 };
                before.insert(path.clone(), base);
            }
        }

        // A directory's mode is not synced, so it must not look changed.
        let directories = before.iter().filter(|(_, node)| node.is_directory());
        let directories = Vec::from_iter(directories.map(|(path, _)| path.clone()));
        for (path, node) in directories.iter().zip(guest().stat(&directories).await?) {
            let usual = Node {
                mode: 0o755,
                ..before[path]
            };
            before.insert(path.clone(), if node.is_directory() { node } else { usual });
        }

        // The base knows all earlier syncs, so each apply has a record of its own, which serves only to take it back.
        let id = Ulid::generate();
        let mut source = Source {
            before: Handle::Recorded(Box::new(guest()), before),
            after: guest(),
            changed: paths.iter().map(|path| (path.clone(), false)).collect(),
            root: b"/worktree".to_vec(),
            name: self.link.vm.clone(),
            vm: id.to_string(),
            at: id.0,
            ..Source::default()
        };
        let local = Handle::local(self.worktree.records.clone());
        let mut target = Target::open(local, self.worktree.root.as_os_str().as_bytes()).await?;
        let mut plan = Plan::new(&mut source, &mut target, options).await?;
        plan.write(&mut source, &mut target.handle).await?;
        Ok(plan)
    }

    /// Gives the guest the worktree's `files`. Returns false, and changes nothing, if that would overwrite work of the guest.
    pub async fn send(&mut self, files: &Listing) -> Result<bool, Failure> {
        let entries = self.revisions(files)?;
        if entries
            .iter()
            .any(|one| one.replaces.is_some() && self.status.changes.contains_key(&one.path))
        {
            return Ok(false);
        }
        Ok(entries.is_empty() || self.write(entries, None).await?)
    }

    /// Must be called before `files` are sent while a command is running.
    pub fn remember_versions(&self, files: &Listing) -> Result<(), Failure> {
        let mut earlier = self.worktree.overtaken()?;
        let replaced_at = SystemTime::now();
        for Revision {
            path,
            synced,
            replaces,
        } in self.revisions(files)?
        {
            // A new file that is empty has nothing to lose.
            if let Some(node) = replaces.filter(|old| old.exists() || synced.node.size > 0) {
                let versions = earlier.entry(path).or_default();
                if versions.len() == overtaken::VERSIONS {
                    versions.remove(1);
                }
                versions.push(Version { node, replaced_at });
            }
        }
        Ok(self.worktree.note_overtaken(&earlier)?)
    }

    /// Must be called when no command is running, and all changes have come back. The guest erases the versions too.
    pub async fn forget_versions(&mut self) -> Result<(), Failure> {
        if self.worktree.overtaken()?.is_empty() {
            return Ok(());
        }
        self.worktree.forget_overtaken()?;
        self.update(Update::default()).await.map(drop)
    }

    /// Keeps the changes of a new guest from coming back. New files stay as its own, and the next sync overwrites the others.
    pub async fn disown_changes(&mut self) -> Result<(), Failure> {
        self.is_new = true;
        let is_own = |path| {
            self.base
                .get(path)
                .is_none_or(|one: &Synced| one.is_guests_own)
        };
        let changes = self.status.changes.iter();
        let entries =
            Vec::from_iter(changes.map(|(path, node)| accepted(path, *node, is_own(path))));
        if !entries.is_empty() {
            self.update(Update {
                entries,
                ..Update::default()
            })
            .await?;
        }
        Ok(())
    }

    /// The first sync of a guest that was just built from the files `built_from`. What the build has added stays the guest's own.
    pub async fn adopt(&mut self, built_from: &Listing, notes: Vec<u8>) -> Result<bool, Failure> {
        for (path, node) in std::mem::take(&mut self.status.changes) {
            let is_guests_own = !built_from.contains_key(&path);
            self.base.insert(
                path,
                Synced {
                    node,
                    is_guests_own,
                },
            );
        }

        // The guest does not have this base yet, so it also needs the paths that stay.
        let mut entries = self.revisions(&self.worktree.list().await?)?;
        let revised = BTreeSet::from_iter(entries.iter().map(|one| one.path.clone()));
        let others = self
            .base
            .iter()
            .filter(|(path, _)| !revised.contains(*path));
        entries.extend(others.map(|(path, one)| accepted(path, one.node, one.is_guests_own)));
        entries.sort_by(|one, other| one.path.cmp(&other.path));
        self.write(entries, Some(notes)).await
    }

    /// Returns the changes that turn the base into `files`.
    fn revisions(&self, files: &Listing) -> Result<Vec<Revision>, Failure> {
        let revision = |path: &[u8], node: Node, old: Option<&Synced>| Revision {
            replaces: Some(old.copied().unwrap_or_default().node),
            ..accepted(path, node, false)
        };
        let changed = files.iter().filter_map(|(path, node)| {
            let old = self.base.get(path);
            let is_there = old.is_some_and(|old| !old.is_guests_own && old.node.is_like(node));
            (!is_there).then(|| revision(path, *node, old))
        });
        let mut all = Vec::from_iter(changed);

        let unlisted = self
            .base
            .iter()
            .filter(|(path, old)| !old.is_guests_own && !files.contains_key(*path));
        let is_there = |path: &Vec<u8>| {
            let found = self.worktree.absolute(path).symlink_metadata();
            found.is_ok_and(|found| !found.is_dir())
        };
        let (present, deleted): (Vec<_>, Vec<_>) =
            unlisted.map(|(path, _)| path.clone()).partition(is_there);

        // What Git has begun to ignore stays on both sides. It may be a live database. But a new guest has another
        // worktree's version.
        let ignored =
            git::ignored(&self.worktree.root, &present, &IgnoreFiles::new()).map_err(local)?;
        let deleted = deleted.iter().map(|path| (path, false));
        for (path, is_ignored) in present.iter().zip(ignored).chain(deleted) {
            let old = &self.base[path];
            all.push(if is_ignored && !self.is_new {
                accepted(path, old.node, true)
            } else {
                revision(path, Node::default(), Some(old))
            });
        }

        all.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(all)
    }

    async fn write(
        &mut self,
        entries: Vec<Revision>,
        notes: Option<Vec<u8>>,
    ) -> Result<bool, Failure> {
        let mut hashes = BTreeSet::new();
        let needed = entries.iter().filter(
            |Revision {
                 synced, replaces, ..
             }| {
                let is_new = replaces.is_some_and(|old| !old.has_content_of(&synced.node));
                is_new && synced.node.has_content() && hashes.insert(synced.node.hash)
            },
        );
        let contents = Vec::from_iter(needed.map(|one| (one.path.as_slice(), one.synced.node)));

        let mut local = Handle::local(self.worktree.records.clone());
        local
            .open(self.worktree.root.as_os_str().as_bytes())
            .await?;
        let mut guest = Handle::Mirror(self.link.clone());
        let chunks = local.send_all_but_last(&contents, &mut guest).await?;
        self.update(Update {
            entries,
            notes,
            chunks,
            ..Update::default()
        })
        .await
    }

    /// Returns false if the guest has refused the update, because it has changed one of the paths.
    async fn update(&mut self, update: Update) -> Result<bool, Failure> {
        let token = Ulid::generate().0;
        let (entries, ignored) = (update.entries.clone(), update.ignored.clone());
        let versions = self.worktree.overtaken()?.into_values().flatten();
        let retained = versions.map(|version| version.node.hash).collect();
        let request = Request::Mirror(MirrorRequest::Update(Update {
            token,
            retained,
            ..update
        }));
        match self.link.ask(&request).await? {
            Reply::Edited(edited) if edited.is_empty() => {}
            Reply::Edited(_) => return Ok(false),
            _ => return Err(garbled()),
        }

        for path in entries.iter().map(|one| &one.path).chain(&ignored) {
            self.status.changes.remove(path);
        }
        for revision in &entries {
            mirror::revise(&mut self.base, revision);
            self.status.needs_refresh |= revision.replaces.is_some();
        }
        self.status.token = token;
        self.worktree.cache_base(token, &self.base)?;
        Ok(true)
    }
}

/// Returns [`Status::notes`], which is cheaper than a [`Mirror::look`].
pub async fn notes(link: &Link, worktree: &Worktree) -> Result<Vec<u8>, Failure> {
    Ok(status(link, worktree, None).await?.notes)
}

/// Makes the guest examine all files, so that the next look also finds writes without an event, such as those to an open mapping.
pub async fn examine_all(link: &Link) {
    let _the_look_reports_it = link
        .ask(&Request::Mirror(MirrorRequest::ConfirmClean))
        .await;
}

/// Waits for the end of the command with this [id](mirror::COMMAND_ID). Returns true if it is sure that nothing has to come back.
pub async fn is_clean_after(link: &Link, id: u128) -> bool {
    let request = Request::Mirror(MirrorRequest::ConfirmCleanAfter(id));
    matches!(link.ask(&request).await, Ok(Reply::Done))
}

/// Makes `node` the base of a path, without writing it.
fn accepted(path: &[u8], node: Node, is_guests_own: bool) -> Revision {
    Revision {
        path: path.to_vec(),
        synced: Synced {
            node,
            is_guests_own,
        },
        replaces: None,
    }
}

/// Repeats the question until Git has judged each new name. The guest enters only the directories that are not ignored.
async fn status(
    link: &Link,
    worktree: &Worktree,
    refreshed: Option<u128>,
) -> Result<Status, Failure> {
    let mut verdicts = Verdicts {
        ignored: Vec::new(),
        rules: worktree.rules_hash(),
        refreshed,
    };
    for _ in 0..MAX_DEPTH {
        let request = Request::Mirror(MirrorRequest::Status(verdicts.clone()));
        let Reply::Status(status) = link.ask(&request).await? else {
            return Err(garbled());
        };
        let is_name = |name: &Vec<u8>| names::is_valid(name.strip_suffix(b"/").unwrap_or(name));
        if !status.unknown.iter().all(is_name)
            || !status
                .changes
                .iter()
                .all(|(path, node)| is_valid(path, node))
        {
            return Err(garbled());
        }
        if status.unknown.is_empty() {
            return Ok(status);
        }

        let ignored =
            git::ignored(&worktree.root, &status.unknown, &status.rules).map_err(local)?;
        verdicts.ignored = status.unknown.into_iter().zip(ignored).collect();
    }
    Err(Failure::refused(
        format!("a program in {} keeps creating files", link.vm),
        "let Git ignore their directory",
    ))
}

fn is_valid(path: &[u8], node: &Node) -> bool {
    names::is_valid(path) && is_sane(node) && (node.has_content() || !node.exists())
}
