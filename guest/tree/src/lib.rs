//! Reads and changes one directory for `fpagent apply`. The crate `apply` decides what to change, and sends [`Request`]s
//! to a [`Tree`]: in its own process for the user's directory, and in `fpguest tree` for that of a guest.
//!
//! Names and contents come from a hostile guest, so this crate enforces the rules of safety itself: [`names`] says which
//! paths may be written, and `root` never follows a link.

mod attributes;
mod commit;
mod flush;
pub mod git;
mod message;
pub mod mirror;
pub mod mounts;
pub mod names;
mod open_files;
mod record;
mod root;
mod stored;
pub mod worktree;

use std::{
    ffi::OsStr,
    fs::{DirBuilder, File},
    io,
    os::unix::{ffi::OsStrExt as _, fs::DirBuilderExt as _},
    path::{Path, PathBuf},
};

pub use self::{message::*, root::sync};
use self::{names::about, record::Record, root::Root};

/// A directory, once it has been opened.
pub struct Tree {
    /// The directory of all [records](record).
    records: PathBuf,
    /// The directory whose lock all applies with these records take, and the lock once it is held.
    gate: PathBuf,
    turn: Option<File>,
    root: Option<Root>,
    /// The last one is written. The others only provide their texts.
    recalled: Vec<Record>,
    /// True if the records keep all that a commit replaces, and not only texts. A VM has snapshots for that.
    can_undo: bool,
}

impl Tree {
    /// `records` is a private directory in which the tree remembers what was applied. It is created when needed.
    pub fn new(records: PathBuf) -> Self {
        Self {
            gate: records.clone(),
            turn: None,
            records,
            root: None,
            recalled: Vec::new(),
            can_undo: true,
        }
    }

    /// Like [`Self::new`], but locks `/` instead of `records`, which a dry run would otherwise leave in the VM.
    pub fn of_guest(records: PathBuf) -> Self {
        Self {
            gate: "/".into(),
            can_undo: false,
            ..Self::new(records)
        }
    }

    pub fn answer(&mut self, request: Request) -> Reply {
        self.carry_out(request)
            .unwrap_or_else(|error| Reply::Failed(error.to_string()))
    }

    fn carry_out(&mut self, request: Request) -> io::Result<Reply> {
        if let Request::Open(path) = &request {
            return self.open(Path::new(OsStr::from_bytes(path)));
        }
        if let Request::Mounts = request {
            let root = self.root.as_ref().map_or(Path::new(""), Root::path);
            return Ok(Reply::Mounts {
                root: root.as_os_str().as_bytes().to_vec(),
                mounts: mounts::read()?,
            });
        }
        if matches!(
            request,
            Request::Lock | Request::Put(_) | Request::Commit(_)
        ) {
            self.lock()?;
        }
        let root = self.root.as_mut().ok_or_else(out_of_order)?;
        root.forget_directories();
        let record = self.recalled.last_mut().ok_or_else(out_of_order);

        Ok(match request {
            Request::Open(_) | Request::Mounts | Request::Survey(_) | Request::Mirror(_) => {
                return Err(out_of_order());
            }
            Request::Lock => Reply::Done,
            Request::Stat(paths) => Reply::Nodes(each(&paths, |path| root.node(path))?),
            Request::List(paths) => Reply::Names(each(&paths, |path| root.names(path))?),
            Request::StatWithSize(paths, sizes) => {
                let nodes = each(&paths, |path| {
                    let entry = root
                        .entry(path)?
                        .filter(|entry| sizes.contains(&(entry.stat.st_size as u64)));
                    entry.map(|entry| entry.node()).transpose()
                })?;
                Reply::Nodes(nodes.into_iter().flatten().collect())
            }
            Request::Ignored(paths, planned) => {
                Reply::Flags(git::ignored(root.path(), &paths, &planned)?)
            }
            Request::OpenFiles(paths) => Reply::OpenFiles(open_files::among(root.path(), &paths)),
            Request::Read(pieces) => Reply::Bytes(read(root, &self.recalled, &pieces)?.into()),
            Request::Recall { key, from } => {
                let record = Record::load(&self.records, &key, &from, root)?;
                self.select(record)
            }
            Request::RecallLast => {
                let record = Record::load_last(&self.records, root)?;
                self.select(record)
            }
            Request::Applied(range) => Reply::Applied(
                record?
                    .applied
                    .get(range)
                    .ok_or_else(out_of_order)?
                    .to_vec(),
            ),
            Request::Put(chunks) => {
                let record = record?;
                chunks.iter().try_for_each(|chunk| record.put(chunk))?;
                Reply::Done
            }
            Request::Commit(commit) => {
                Reply::Edited(commit::run(root, record?, &commit, self.can_undo)?)
            }
        })
    }

    fn select(&mut self, record: Record) -> Reply {
        let reply = Reply::Recalled {
            count: record.applied.len(),
            was_interrupted: record.was_interrupted(),
        };
        self.recalled.push(record);
        reply
    }

    /// Waits for all other applies, and keeps them out until the tree is dropped. Those into other directories count too:
    /// they may have the same record, and the snapshot for a VM's undo has all directories.
    fn lock(&mut self) -> io::Result<()> {
        let gate = match &self.turn {
            Some(gate) => gate,
            None => {
                let mut private = DirBuilder::new();
                private.recursive(true).mode(0o700);
                let gate = private
                    .create(&self.gate)
                    .and_then(|()| File::open(&self.gate))
                    .map_err(|error| about(self.gate.as_os_str().as_bytes(), error))?;
                root::lock(&gate)?;
                self.turn.insert(gate)
            }
        };

        // Other users of this computer have other records.
        self.root
            .as_ref()
            .map_or(Ok(()), |root| root.lock_unless(gate))
    }

    fn open(&mut self, path: &Path) -> io::Result<Reply> {
        let kind = match path.metadata() {
            Ok(found) if found.is_dir() => Kind::Directory,
            Ok(_) => Kind::File,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Kind::Missing,
            Err(error) => return Err(about(path.as_os_str().as_bytes(), error)),
        };

        let root = (kind == Kind::Directory)
            .then(|| Root::open(path))
            .transpose();
        self.root = root.map_err(|error| about(path.as_os_str().as_bytes(), error))?;
        let ignores_case = self.root.as_ref().is_some_and(Root::ignores_case);
        Ok(Reply::Opened { kind, ignores_case })
    }
}

fn read(root: &mut Root, recalled: &[Record], pieces: &[Piece]) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for Piece { place, range } in pieces {
        match place {
            Place::Path(path) => root
                .read(path, range, &mut bytes)
                .map_err(|error| about(path, error))?,
            Place::Recorded(hash) => recalled
                .iter()
                .find(|record| record.content(hash).is_ok())
                .or(recalled.last())
                .ok_or_else(out_of_order)?
                .read(hash, range, &mut bytes)?,
        }
    }
    Ok(bytes)
}

fn each<T>(paths: &[Vec<u8>], mut look: impl FnMut(&[u8]) -> io::Result<T>) -> io::Result<Vec<T>> {
    paths
        .iter()
        .map(|path| look(path).map_err(|error| about(path, error)))
        .collect()
}

fn out_of_order() -> io::Error {
    io::Error::other("a request has come out of order")
}
