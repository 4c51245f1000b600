//! Answers the requests of `fpagent dev`, one at a time.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    os::fd::{AsFd as _, BorrowedFd},
    path::PathBuf,
};

use super::{
    History, MirrorRequest, Revision, Status, Update, Verdicts,
    journal::Journal,
    overtaken::Overtaken,
    watch::Watch,
    writes::{self, Planned},
};
use crate::{
    Tree, commit,
    git::IGNORE_FILE,
    message::{Chunk, Commit, Hash, Reply, Request},
    names::{self, about},
    record::Record,
    root::Root,
};

/// What a server needs of the guest's agent and of its first process.
pub trait Guest {
    /// The file with the guest's incarnation.
    fn incarnation(&self) -> PathBuf;
    /// The processes of the user's commands that are running, whether or not their clients are.
    fn commands(&self) -> io::Result<Vec<u32>>;
    /// See [`History::entry_point_exit`].
    fn entry_point_exit(&self) -> Option<i32>;
    /// Is called when an update has changed files.
    fn note_change(&self);
}

pub struct Server {
    guest: &'static dyn Guest,
    directory: PathBuf,
    /// Where contents wait for their commit.
    records: PathBuf,
    /// The contents that have arrived for the next update.
    record: Option<Record>,
    journal: Journal,
    watch: Watch,
    overtaken: Overtaken,
    needs_refresh: bool,
    /// See [`Verdicts::rules`].
    rules: Hash,
}

impl Server {
    /// Mirrors into `directory`, and keeps its own files in `state`.
    pub fn new(directory: PathBuf, state: PathBuf, guest: &'static dyn Guest) -> io::Result<Self> {
        Ok(Self {
            guest,
            watch: Watch::new(&directory, guest.incarnation())?,
            overtaken: Overtaken::load(state.join("overtaken"))?,
            directory,
            journal: Journal::open(&state)?,
            records: state.join("records"),
            record: None,
            // A boot may have interrupted it.
            needs_refresh: true,
            rules: Hash::default(),
        })
    }

    /// One of these becomes readable when [`Self::read_events`] has work. If too many events wait, the next status looks at all files.
    pub fn events(&self) -> [BorrowedFd<'_>; 2] {
        [self.watch.events.as_fd(), self.overtaken.events()]
    }

    pub fn read_events(&mut self) -> io::Result<()> {
        self.watch.read_events()?;
        self.overtaken.read_events()
    }

    pub fn answer(&mut self, request: Request) -> Reply {
        self.carry_out(request)
            .unwrap_or_else(|error| Reply::Failed(error.to_string()))
    }

    fn carry_out(&mut self, request: Request) -> io::Result<Reply> {
        let mut root = Root::open(&self.directory)
            .map_err(|error| about(self.directory.as_os_str().as_encoded_bytes(), error))?;

        Ok(match request {
            Request::Mirror(MirrorRequest::Status(verdicts)) => {
                let (status, history) = self.status(&mut root, verdicts)?;
                Reply::Status(status, history)
            }
            Request::Mirror(MirrorRequest::Base) => Reply::Base(self.journal.base.clone()),
            Request::Mirror(MirrorRequest::Update(update)) => {
                Reply::Edited(self.update(&mut root, update)?)
            }
            Request::Mirror(MirrorRequest::ConfirmClean) => {
                // A write through a mapping may have had no event yet.
                self.watch.suspect(b"");
                self.confirm_clean(&mut root)?
            }
            Request::Mirror(
                MirrorRequest::ConfirmCleanAfter(_) | MirrorRequest::CommandEnded(_),
            ) => self.confirm_clean(&mut root)?,
            Request::Read(pieces) => Reply::Bytes(self.journal.read(&mut root, &pieces)?.into()),
            Request::Put(chunks) => {
                let mut record = self.take_record(&mut root)?;
                put(&mut record, &chunks)?;
                self.record = Some(record);
                Reply::Done
            }
            other => {
                let mut tree = Tree::new(self.records.clone());
                tree.root = Some(root);
                tree.carry_out(other)?
            }
        })
    }

    fn confirm_clean(&mut self, root: &mut Root) -> io::Result<Reply> {
        let mut status = Status::default();
        self.watch.examine(root, &self.journal.base, &mut status)?;
        if status.changes.is_empty() && status.unknown.is_empty() {
            return Ok(Reply::Done);
        }
        Err(io::Error::other("files have changed"))
    }

    fn take_record(&mut self, root: &mut Root) -> io::Result<Record> {
        let load = || Record::load(&self.records, "", b"", root);
        self.record.take().map_or_else(load, Ok)
    }

    fn status(&mut self, root: &mut Root, verdicts: Verdicts) -> io::Result<(Status, History)> {
        // Each sync begins here, so these are the remains of an interrupted one.
        self.record = None;
        self.needs_refresh &= verdicts.refreshed != Some(self.journal.token);
        if std::mem::replace(&mut self.rules, verdicts.rules) != verdicts.rules {
            self.watch.forget_verdicts();
        }
        self.watch.add_verdicts(verdicts.ignored);

        let mut status = Status {
            token: self.journal.token,
            notes: self.journal.notes.clone(),
            needs_refresh: self.needs_refresh,
            ..Status::default()
        };
        let running = self.overtaken.has_commands().then(|| self.guest.commands());
        self.watch.examine(root, &self.journal.base, &mut status)?;
        if let Some(running) = running.filter(|_| status.unknown.is_empty()) {
            self.overtaken.forget_ended(&status.changes, &running?)?;
        }

        let mut history = self.watch.history(&self.journal.base, &status);
        history.bases = self.overtaken.bases(&status.changes)?;
        history.entry_point_exit = self.guest.entry_point_exit();
        // The update that follows erases the texts that are no longer needed.
        history.was_active |= !self.overtaken.has_commands() && self.journal.has_retained();

        let unknown = status
            .unknown
            .iter()
            .map(|name| name.strip_suffix(b"/").unwrap_or(name));
        let directories = unknown
            .flat_map(names::with_ancestors)
            .map(|path| names::split(path).0);
        for directory in BTreeSet::from_iter(directories) {
            let path = names::join(directory, IGNORE_FILE.as_bytes());
            let is_shared = self
                .journal
                .base
                .get(&path)
                .is_some_and(|one| !one.is_guests_own);
            let node = root.node(&path)?;
            if node.is_text && (!is_shared || status.changes.contains_key(&path)) {
                root.read(
                    &path,
                    &(0..node.size),
                    status.rules.entry(path.clone()).or_default(),
                )?;
            }
        }
        Ok((status, history))
    }

    fn update(&mut self, root: &mut Root, update: Update) -> io::Result<Vec<usize>> {
        // The client repeats a request whose reply was lost.
        if update.token == self.journal.token {
            return Ok(Vec::new());
        }
        let mut record = self.take_record(root)?;
        let is_dispensable =
            |path: &[u8]| !self.journal.base.contains_key(path) && self.watch.is_ignored(path);
        let writes = match writes::plan(root, &update.entries, is_dispensable)? {
            Planned::Writes(writes) => writes,
            Planned::Edited(indexes) => return Ok(indexes),
        };

        let changes_files = update.entries.iter().any(Revision::changes_file);
        self.needs_refresh |= changes_files;
        if !writes.is_empty() {
            put(&mut record, &update.chunks)?;
            let commit = Commit {
                writes,
                ..Commit::default()
            };
            root.forget_directories();
            if !commit::run(root, &mut record, &commit, false)?.is_empty() {
                return Ok(vec![0]);
            }
        }

        let running = if changes_files {
            self.guest.commands()?
        } else {
            Vec::new()
        };
        root.forget_directories();
        self.overtaken
            .note(root, &self.journal.base, &update.entries, &running)?;

        // The events so far are mostly our own.
        self.watch.read_events()?;
        self.watch.was_active = false;
        for revision in &update.entries {
            self.watch.suspect(&revision.path);
            if names::split(&revision.path).1 == IGNORE_FILE.as_bytes() {
                self.watch.forget_verdicts();
            }
        }
        self.watch
            .add_verdicts(update.ignored.iter().map(|path| (path.clone(), true)));

        // The base must not be ahead of the disk. After a power cut, a damaged file would look like new work, and come back.
        if update.entries.iter().any(|one| one.replaces.is_none()) {
            rustix::fs::syncfs(File::open(&self.directory)?)?;
        }
        self.journal
            .append(root, update, &record.held, self.overtaken.texts())?;
        if changes_files {
            self.guest.note_change();
        }
        Ok(Vec::new())
    }
}

fn put(record: &mut Record, chunks: &[Chunk]) -> io::Result<()> {
    for chunk in chunks {
        if !record.held.add(chunk) {
            record.put(chunk)?;
        }
    }
    Ok(())
}
