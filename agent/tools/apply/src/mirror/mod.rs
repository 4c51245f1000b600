//! Keeps a directory of a VM equal to a worktree, for `fpagent dev`. [`tree::mirror`] describes the guest's side.
//!
//! A sync has two halves, and both measure from the guest's *base*, the state of the last sync:
//!
//! 1. [`Mirror::bring_back`] applies what the guest has changed, by the rules of any apply to this computer. The base then
//!    takes the guest's versions.
//! 2. [`Mirror::send`] writes whatever the worktree has that the base has not. It overwrites nothing but the base's versions.
//!
//! An undo of the VM returns to the end of a command, when its changes had not come back yet. They would come a second time,
//! even if the user has deleted them since. So each sync that follows any work gives the base a new token, and a guest with a
//! replaced token has been taken back. Its changes are discarded if a sync has come after them. Others come back as usual:
//! the work since the undo, and that of steps which a redo has restored.

mod link;
mod worktree;

use std::{collections::BTreeSet, os::unix::ffi::OsStrExt as _};

use client::{failure::Failure, progress::Progress};
use proto::v1::{ApplyOptions, ApplyResponse, OnConflict};
use tree::{
    Hash, IgnoreFiles, Kind, Node, Reply, Request, git,
    mirror::{
        self, Base, History, Listing, MirrorRequest, Moment, Revision, Status, Synced, Update,
        Verdicts,
    },
    names,
};
use ulid::Ulid;

use self::worktree::{LastSync, local};
pub use self::{link::Link, worktree::Worktree};
use crate::{
    handle::{Handle, garbled, is_sane},
    plan::{Fate, Plan},
    source::Source,
    target::Target,
};

/// Limit for the levels of new directories.
const MAX_DEPTH: usize = 256;
/// Limit for [`LastSync::open_tokens`].
const MAX_OPEN_TOKENS: usize = 16;
/// A sync of more files shows that it is at work.
const MANY_FILES: usize = 200;

/// Whose a guest is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The machine of this worktree.
    Own,
    /// A guest that becomes a snapshot, which other worktrees may share.
    Shared,
}

/// A mirror, as it was at the last look.
pub struct Mirror<'a> {
    link: Link,
    worktree: &'a Worktree,
    /// Its `changes` are those that are not dealt with yet.
    pub status: Status,
    /// See [`Self::is_old`].
    history: Option<History>,
    base: Base,
    /// `None` for [`Role::Shared`].
    last_sync: Option<LastSync>,
    /// True if the guest may have the files of another worktree.
    is_new: bool,
    /// True once an update has changed files. That starts an entry point which has ended.
    pub has_sent_changes: bool,
}

impl<'a> Mirror<'a> {
    /// Asks the guest what it has changed. See [`Verdicts::refreshed`].
    pub async fn look(
        link: Link,
        worktree: &'a Worktree,
        role: Role,
        refreshed: Option<u128>,
    ) -> Result<Self, Failure> {
        let cached = {
            let worktree = worktree.clone();
            tokio::task::spawn_blocking(move || worktree.cached_base())
        };
        let (status, history) = status(&link, worktree, refreshed).await?;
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

        let last_sync = if role == Role::Own {
            worktree.last_sync()?
        } else {
            None
        };
        let first_sync = || LastSync {
            open_tokens: vec![status.token],
            ..LastSync::default()
        };
        Ok(Self {
            is_new: last_sync.is_none(),
            has_sent_changes: false,
            last_sync: last_sync.or_else(|| (role == Role::Own).then(first_sync)),
            link,
            worktree,
            status,
            history,
            base,
        })
    }

    /// True if the guest is from 0.8.0. Its changes can come back, but nothing can be sent to it.
    pub fn is_old(&self) -> bool {
        self.history.is_none()
    }

    /// See [`History::entry_point_exit`].
    pub fn entry_point_exit(&self) -> Option<i32> {
        self.history.as_ref()?.entry_point_exit
    }

    /// Applies the guest's changes to the worktree. Those that conflict stay in `status`.
    pub async fn bring_back(&mut self, options: ApplyOptions) -> Result<ApplyResponse, Failure> {
        let restored = self.restored_changes(options.on_conflict())?;
        let mut update = Update::default();
        let mut new = BTreeSet::new();
        for (path, node) in &self.status.changes {
            if restored.contains(path) || self.is_guests_own(path) && !node.exists() {
                update.entries.push(self.discarded(path, *node));
            } else {
                new.insert(path.clone());
            }
        }

        let mut report = ApplyResponse::default();
        if !new.is_empty() {
            for (directory, name) in new.iter().map(|path| names::split(path)) {
                if name.eq_ignore_ascii_case(git::IGNORE_FILE.as_bytes()) {
                    self.worktree.note_ignored(directory).map_err(local)?;
                }
            }

            let plan = self.apply(&new, options).await?;
            for path in &new {
                match plan.fate(path) {
                    Fate::Pending => {}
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
                    Fate::Applied(node) => update.entries.push(accepted(path, node, false)),
                }
            }
            report = plan.report();
        }

        // While conflicts remain, an undo must not count their changes as dealt with.
        let was_active = self.history.as_ref().is_some_and(|one| one.was_active);
        let needs_token = new.is_empty() && (was_active || self.is_new || self.was_undone());
        if !update.entries.is_empty() || !update.ignored.is_empty() || needs_token {
            self.update(update).await?;
        }
        Ok(report)
    }

    fn was_undone(&self) -> bool {
        let last = self.last_sync.as_ref();
        last.is_some_and(|last| !last.open_tokens.contains(&self.status.token))
    }

    /// Returns the changes that an undo has restored, unless the user wants them.
    fn restored_changes(&self, choice: OnConflict) -> Result<BTreeSet<Vec<u8>>, Failure> {
        let (Some(last), Some(history)) = (&self.last_sync, &self.history) else {
            return Ok(BTreeSet::new());
        };
        if !self.was_undone() || choice == OnConflict::Source {
            return Ok(BTreeSet::new());
        }

        let changes = self.status.changes.keys();
        let unseen = changes
            .clone()
            .filter(|path| !history.moments.contains_key(*path));
        let unseen = Vec::from_iter(unseen.take(10).map(|path| names::show(path)));
        if !unseen.is_empty() && choice != OnConflict::Target {
            return Err(Failure::refused(
                format!(
                    "the machine cannot tell whether these changes are from before its undo: {}",
                    unseen.join(", ")
                ),
                "run `fpagent dev` with --theirs to bring them back, or with --ours to discard them",
            ));
        }
        let was_synced =
            |(run, event): &Moment| last.past.get(run).is_some_and(|last| event <= last);
        let is_old = |path: &&Vec<u8>| history.moments.get(*path).is_none_or(was_synced);
        Ok(changes.filter(is_old).cloned().collect())
    }

    fn is_guests_own(&self, path: &[u8]) -> bool {
        self.base.get(path).is_some_and(|one| one.is_guests_own)
    }

    /// Makes a change the base, so that the next send replaces it with the worktree's version.
    fn discarded(&self, path: &[u8], node: Node) -> Revision {
        // An apply may have left a new link out, and the guest then keeps it.
        let is_new_link = node.kind == Kind::Link && !self.base.contains_key(path);
        accepted(path, node, is_new_link || self.is_guests_own(path))
    }

    async fn apply(
        &self,
        paths: &BTreeSet<Vec<u8>>,
        options: ApplyOptions,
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
        let history = self.history.as_ref();
        for path in paths {
            let result = &self.status.changes[path];
            let mut base = before.remove(path).unwrap_or_default();
            if let Some(earlier) = history.and_then(|history| history.bases.get(path))
                && !result.has_content_of(&base)
            {
                base = earlier.unwrap_or_else(|| unknown_base(base, *result));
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
            moved_away: history.map_or_default(|history| history.moved_away.clone()),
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

    /// Keeps the changes of a new guest from coming back. New files stay as its own, and the next send overwrites the others.
    pub async fn disown_changes(&mut self) -> Result<(), Failure> {
        let is_own = |path| !self.base.contains_key(path) || self.is_guests_own(path);
        let changes = self.status.changes.iter();
        let entries = changes
            .map(|(path, node)| accepted(path, *node, is_own(path)))
            .collect();
        self.settle(entries).await
    }

    /// For a guest that has got directories of the `old` one. Lets the next send replace the versions of that one's last sync. What
    /// has been written since, such as a server's last save, remains a change.
    pub async fn discard_copies(&mut self, old: &Mirror<'_>) -> Result<(), Failure> {
        let mut entries = Vec::new();
        for (path, node) in &self.status.changes {
            let [before, present] =
                [&old.base, &self.base].map(|base| base.get(path).copied().unwrap_or_default());
            if node.is_like(&before.node) {
                entries.push(accepted(
                    path,
                    *node,
                    before.is_guests_own && (present.is_guests_own || !present.node.exists()),
                ));
            } else if !before.node.is_like(&present.node) && !present.is_guests_own {
                return Err(Failure::refused(
                    format!(
                        "you have changed {}, and so has the old machine",
                        names::show(path)
                    ),
                    "take your change back until the machine is replaced, or let Git ignore that file",
                ));
            }
        }
        self.settle(entries).await
    }

    async fn settle(&mut self, entries: Vec<Revision>) -> Result<(), Failure> {
        if !entries.is_empty() {
            self.update(Update {
                entries,
                ..Update::default()
            })
            .await?;
        }
        Ok(())
    }

    /// Gives its first `files` to a guest that was just built from the files `built_from`. What the build has added stays the guest's own.
    pub async fn adopt(
        &mut self,
        built_from: &Listing,
        files: &Listing,
        notes: Vec<u8>,
    ) -> Result<bool, Failure> {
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
        let mut entries = self.revisions(files)?;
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
            let is_there = old.is_some_and(|old| {
                !old.is_guests_own
                    && old.node.is_like(node)
                    && (old.node.mode ^ node.mode) & 0o666 == 0
            });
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
        let _progress = (entries.len() > MANY_FILES)
            .then(|| Progress::spinner(format!("writing {} files", entries.len())));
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
        if let Some(past) = self.history.as_ref().map(|history| history.past.clone()) {
            // If this command is killed, the guest may have either token.
            self.note_sync(|last| last.open_tokens.push(token))?;
            let request = Request::Mirror(MirrorRequest::Update(Update { token, ..update }));
            let is_done = match self.link.ask(&request).await? {
                Reply::Edited(edited) => edited.is_empty(),
                _ => return Err(garbled()),
            };

            let replaced = if is_done { self.status.token } else { token };
            self.note_sync(|last| {
                last.open_tokens.retain(|one| *one != replaced);
                for moment in past.into_iter().filter(|_| is_done) {
                    mirror::extend_past(&mut last.past, moment);
                }
            })?;
            if !is_done {
                return Ok(false);
            }
        }

        for path in entries.iter().map(|one| &one.path).chain(&ignored) {
            self.status.changes.remove(path);
        }
        for revision in &entries {
            mirror::revise(&mut self.base, revision);
            self.has_sent_changes |= revision.changes_file();
        }
        self.status.needs_refresh |= self.has_sent_changes;
        self.status.token = token;
        self.worktree.cache_base(token, &self.base)?;
        Ok(true)
    }

    fn note_sync(&mut self, change: impl FnOnce(&mut LastSync)) -> Result<(), Failure> {
        let Some(last) = &mut self.last_sync else {
            return Ok(());
        };
        change(last);
        last.open_tokens
            .drain(..last.open_tokens.len().saturating_sub(MAX_OPEN_TOKENS));
        self.worktree.note_sync(last).map_err(local)
    }
}

/// Returns a base that neither side has, which makes the guest's `result` a conflict unless the worktree agrees with it.
fn unknown_base(synced: Node, result: Node) -> Node {
    if synced.exists() && result.exists() {
        // Both sides then seem to have added the file, so markers can show their lines.
        return Node::default();
    }
    Node {
        hash: Hash::default(),
        is_text: false,
        ..if synced.exists() { synced } else { result }
    }
}

/// Returns [`Status::notes`], which is cheaper than a [`Mirror::look`].
pub async fn notes(link: &Link, worktree: &Worktree) -> Result<Vec<u8>, Failure> {
    Ok(status(link, worktree, None).await?.0.notes)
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
) -> Result<(Status, Option<History>), Failure> {
    let mut verdicts = Verdicts {
        ignored: Vec::new(),
        rules: worktree.rules_hash(),
        refreshed,
    };
    for _ in 0..MAX_DEPTH {
        let request = Request::Mirror(MirrorRequest::Status(verdicts.clone()));
        let (status, history) = match link.ask(&request).await? {
            Reply::Status(status, history) if history.bases.values().flatten().all(is_sane) => {
                (status, Some(history))
            }
            Reply::OldStatus(status) => (status, None),
            _ => return Err(garbled()),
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
            return Ok((status, history));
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
