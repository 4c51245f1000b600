//! Reads and changes one directory for `fpagent apply`. The crate `apply` decides what to change, and sends [`Request`]s
//! to a [`Tree`]: in its own process for the user's directory, and in `fpguest tree` for that of a guest.
//!
//! Names and contents come from a hostile guest, so this crate enforces the rules of safety itself: [`names`] says which
//! paths may be written, and `root` never follows a link.

mod commit;
mod git;
mod message;
pub mod names;
mod open_files;
mod record;
mod root;

use std::{
    ffi::OsStr,
    fs::{DirBuilder, File},
    io::{self, Read, Write},
    os::unix::{ffi::OsStrExt as _, fs::DirBuilderExt as _},
    path::{Path, PathBuf},
};

pub use self::message::*;
use self::{git::Git, names::about, record::Record, root::Root};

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
    git: Git,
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
            git: Git::default(),
        }
    }

    /// Like [`Self::new`], but locks `/` instead of `records`, which a dry run would otherwise leave in the VM.
    pub fn of_guest(records: PathBuf) -> Self {
        Self {
            gate: "/".into(),
            ..Self::new(records)
        }
    }

    /// Answers encoded requests until `input` ends.
    pub fn serve(mut self, mut input: impl Read, mut output: impl Write) -> io::Result<()> {
        let mut length = [0; LENGTH];
        while input.read(&mut length[..1])? == 1 {
            input.read_exact(&mut length[1..])?;
            let mut request = vec![0; u32::from_le_bytes(length) as usize];
            input.read_exact(&mut request)?;

            output.write_all(&encode(&self.answer(decode(&request)?))?)?;
            output.flush()?;
        }
        Ok(())
    }

    pub fn answer(&mut self, request: Request) -> Reply {
        self.carry_out(request)
            .unwrap_or_else(|error| Reply::Failed(error.to_string()))
    }

    fn carry_out(&mut self, request: Request) -> io::Result<Reply> {
        if let Request::Open(path) = &request {
            return self.open(Path::new(OsStr::from_bytes(path)));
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
            Request::Open(_) => return Err(out_of_order()),
            Request::Lock => Reply::Done,
            Request::Stat(paths) => Reply::Nodes(each(&paths, |path| root.node(path))?),
            Request::List(paths) => Reply::Names(each(&paths, |path| root.names(path))?),
            Request::Ignored(paths) => Reply::Flags(self.git.ignored(root, &paths)?),
            Request::OpenFiles(paths) => Reply::OpenFiles(open_files::among(root.path(), &paths)),
            Request::Read(pieces) => Reply::Bytes(read(root, &self.recalled, &pieces)?.into()),
            Request::Recall { key, from } => {
                let record = Record::load(&self.records, &key, &from, root)?;
                let reply = Reply::Recalled {
                    count: record.applied.len(),
                    was_interrupted: record.was_interrupted(),
                };
                self.recalled.push(record);
                reply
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
            Request::Commit(commit) => Reply::Edited(commit::run(root, record?, &commit)?),
        })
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
