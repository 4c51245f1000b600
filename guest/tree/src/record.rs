//! What earlier applies from one source have brought into a tree, so that the next one brings only what is new. Git
//! keeps that knowledge in the parents of a merge. Here the target keeps it, so that an `undo` of a VM takes it back too.
//!
//! Applies of `/src` to `project`, and of `/src/lib` to `project/lib`, must know of each other. So a record belongs to the
//! two directories without the names that both end with, and an apply sees the part of it below these names.
//!
//! | in the record's directory | content |
//! |---|---|
//! | `applied` | An [`Applied`] for each apply and each of its paths, in the format of [`stored`] |
//! | `pending-HASH` | The [`Commit`] that is being written, or was interrupted |
//! | `contents/HASH` | The versions of texts, for later merges, and what the last applies have replaced. During a commit also all else that it needs |
//! | `incoming/HASH` | Contents that are not verified yet |

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{self, DirBuilder, File},
    io::{self, Write},
    ops::Range,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{DirBuilderExt as _, FileExt as _},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use serde::Serialize;

use crate::{
    flush::Flush,
    message::{Applied, Change, Chunk, Commit, Hash},
    names::{about, join, split},
    root::{Root, read_range, sync},
    stored::{self, Log},
};

/// Hashed into the name of each record's directory. A change would lose all records.
const NAME_SALT: &[u8] = b"tree-1";
/// The number of applies that can be taken back. Of older ones, only the texts are kept.
const UNDO_DEPTH: usize = 8;
/// A record is deleted this long after its last apply.
const LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

pub struct Record {
    directory: PathBuf,
    /// See [`Log::target`].
    target: Vec<u8>,
    /// The path of the root in the stored record.
    prefix: Vec<u8>,
    /// The stored entries that are not below the root.
    others: Vec<Applied>,
    /// Relative to the root.
    pub applied: Vec<Applied>,
    /// The writes of an interrupted commit, whose staged files may still exist.
    pub interrupted: Vec<Change>,
    incoming: BTreeSet<Hash>,
    /// Small contents that are only needed for the next commit. A file for each would double its cost.
    pub held: Held,
}

/// Contents in memory, up to a limit.
#[derive(Default)]
pub struct Held {
    contents: BTreeMap<Hash, Bytes>,
    bytes: usize,
}

impl Held {
    const MAX_BYTES: usize = 16 << 20;

    /// Returns false unless the chunk is a whole content, and fits.
    pub fn add(
        &mut self,
        Chunk {
            hash,
            offset,
            bytes,
        }: &Chunk,
    ) -> bool {
        let is_held = *offset == 0
            && self.bytes + bytes.len() <= Self::MAX_BYTES
            && blake3::hash(bytes) == *hash;
        if is_held {
            self.bytes += bytes.len();
            self.contents.insert(*hash, bytes.clone());
        }
        is_held
    }

    pub fn get(&self, hash: &Hash) -> Option<&[u8]> {
        self.contents.get(hash).map(|bytes| &bytes[..])
    }
}

impl Record {
    /// Reads the record of the source `key` and its directory `from` for `root`. Changes nothing.
    pub fn load(records: &Path, key: &str, from: &[u8], root: &mut Root) -> io::Result<Self> {
        let (mut from, mut to) = (from, root.path().as_os_str().as_bytes());
        let mut prefix = Vec::new();
        while split(from).1 == split(to).1 && !split(to).1.is_empty() {
            prefix = join(split(to).1, &prefix);
            (from, to) = (split(from).0, split(to).0);
        }

        let [from, to] = [from, to].map(|path| path.strip_prefix(b"/").unwrap_or(path));
        let name = [NAME_SALT, key.as_bytes(), from, to].join(&0);
        let directory = records.join(hex(blake3::hash(&name).as_bytes()));
        let log = read_file(&directory, "applied", stored::decode_log)?.unwrap_or_default();
        Self::new(directory, to.to_vec(), prefix, log.applied, root)
    }

    /// Reads the record with the latest apply that has written below `root`. Changes nothing.
    pub fn load_last(records: &Path, root: &mut Root) -> io::Result<Self> {
        let mut found = Vec::new();
        for directory in fs::read_dir(records)? {
            let directory = directory?.path();
            let Some(Log {
                target: Some(target),
                applied,
            }) = read_file(&directory, "applied", stored::decode_log)?
            else {
                continue;
            };
            if let Ok(prefix) = root
                .path()
                .strip_prefix(Path::new("/").join(OsStr::from_bytes(&target)))
            {
                let prefix = prefix.as_os_str().as_bytes().to_vec();
                let record = Self::new(directory, target, prefix, applied, root)?;
                let last = record
                    .applied
                    .iter()
                    .filter(|one| one.is_written())
                    .map(|one| one.at)
                    .max();
                found.extend(last.map(|at| (at, record)));
            }
        }
        let last = found.into_iter().max_by_key(|(at, _)| *at);
        Ok(last
            .ok_or_else(|| io::Error::other("no apply to this directory is left to take back"))?
            .1)
    }

    fn new(
        directory: PathBuf,
        target: Vec<u8>,
        prefix: Vec<u8>,
        all: Vec<Applied>,
        root: &mut Root,
    ) -> io::Result<Self> {
        let mut record = Self {
            directory,
            target,
            prefix,
            others: Vec::new(),
            applied: Vec::new(),
            interrupted: Vec::new(),
            incoming: BTreeSet::new(),
            held: Held::default(),
        };

        let start = if record.prefix.is_empty() {
            Vec::new()
        } else {
            [&record.prefix, b"/".as_slice()].concat()
        };
        for one in all {
            match one.path.strip_prefix(start.as_slice()) {
                Some(path) => record.applied.push(Applied {
                    path: path.to_vec(),
                    ..one
                }),
                None => record.others.push(one),
            }
        }
        if let Some(pending) = read_file(
            &record.directory,
            &record.pending_name(),
            stored::decode_commit,
        )? {
            record.add_interrupted(pending, root)?;
        }
        Ok(record)
    }

    fn pending_name(&self) -> String {
        format!("pending-{}", hex(blake3::hash(&self.prefix).as_bytes()))
    }

    fn save(&mut self, applied: &[Applied]) -> io::Result<()> {
        self.applied = applied.to_vec();
        let own = applied.iter().map(|one| Applied {
            path: join(&self.prefix, &one.path),
            ..*one
        });
        let applied = self.others.iter().cloned().chain(own).collect();
        self.write_file(
            "applied",
            &Log {
                target: Some(self.target.clone()),
                applied,
            },
        )
    }

    /// Counts as applied what an interrupted commit has written.
    fn add_interrupted(&mut self, mut pending: Commit, root: &mut Root) -> io::Result<()> {
        let mut unwritten = BTreeSet::new();
        for change in &pending.writes {
            let node = root.node(&change.path)?;
            let is_replaced = change.before.is_directory() != change.after.is_directory();
            if is_replaced && change.before.exists() && change.after.exists() && !node.exists() {
                // Only the removal has happened. It must stay undoable, and the next apply must bring the rest.
                if let Some(one) = pending
                    .applied
                    .iter_mut()
                    .rfind(|one| one.path == change.path)
                {
                    one.result = node;
                    one.source = one.base;
                }
            } else if !node.has_content_of(&change.after) || node == change.before {
                unwritten.insert(&change.path);
            }
        }

        self.applied.retain(|one| unwritten.contains(&one.path));
        let written = pending
            .applied
            .into_iter()
            .filter(|one| !unwritten.contains(&one.path));
        self.applied.extend(written);
        self.interrupted = pending.writes;
        Ok(())
    }

    pub fn was_interrupted(&self) -> bool {
        !self.interrupted.is_empty()
    }

    pub fn put(
        &mut self,
        Chunk {
            hash,
            offset,
            bytes,
        }: &Chunk,
    ) -> io::Result<()> {
        let prepared = if self.incoming.is_empty() {
            self.create_directories()
        } else {
            Ok(())
        };
        let is_first = self.incoming.insert(*hash);
        let path = self.directory.join("incoming").join(hex(hash));
        let written = prepared.and_then(|()| {
            let file = File::options()
                .write(true)
                .create(true)
                .truncate(is_first)
                .open(&path)?;
            file.write_all_at(bytes, *offset)
        });

        if written.is_err() {
            // Give the space back, if that is what is missing.
            let _reported_below = fs::remove_dir_all(self.directory.join("incoming"));
        }
        written.map_err(|error| self.failure(error))
    }

    pub fn content(&self, hash: &Hash) -> io::Result<File> {
        File::open(self.directory.join("contents").join(hex(hash)))
            .map_err(|error| self.failure(error))
    }

    /// Like [`Self::content`], but also finds what is held.
    pub fn copy(&self, hash: &Hash, target: &mut impl Write) -> io::Result<()> {
        match self.held.get(hash) {
            Some(bytes) => target.write_all(bytes),
            None => io::copy(&mut self.content(hash)?, target).map(drop),
        }
    }

    pub fn read(&self, hash: &Hash, range: &Range<u64>, bytes: &mut Vec<u8>) -> io::Result<()> {
        read_range(&self.content(hash)?, range, bytes).map_err(|error| self.failure(error))
    }

    /// Verifies the contents that have arrived, and notes that `commit` is about to be written.
    pub fn begin(&mut self, commit: &Commit) -> io::Result<()> {
        let begun = self.create_directories().and_then(|()| {
            self.incoming
                .iter()
                .try_for_each(|hash| self.accept(hash))?;
            // The new commit replaces the note of an interrupted one.
            self.save(&commit.earlier)?;
            self.write_file(&self.pending_name(), commit)
        });
        begun.map_err(|error| self.failure(error))
    }

    fn accept(&self, hash: &Hash) -> io::Result<()> {
        let path = self.directory.join("incoming").join(hex(hash));
        if blake3::Hasher::new()
            .update_reader(File::open(&path)?)?
            .finalize()
            != *hash
        {
            return Err(io::Error::other("a content differs from its description"));
        }
        fs::rename(path, self.directory.join("contents").join(hex(hash)))
    }

    /// Copies the target's present texts, and with `can_undo` all else that `commit` replaces, into the record.
    pub fn keep_replaced(
        &self,
        root: &mut Root,
        commit: &Commit,
        can_undo: bool,
    ) -> io::Result<()> {
        let latest = commit
            .applied
            .chunk_by(|one, next| one.path == next.path)
            .filter_map(<[_]>::last);
        let mut flush = Flush::of(commit.writes.len());
        for one in latest {
            let is_needed = one.before.is_text
                || can_undo && one.before.has_content() && !one.result.has_content_of(&one.before);
            // A file that differs now is from an older apply, or the commit is going to find it edited.
            if !is_needed
                || self.content(&one.before.hash).is_ok()
                || root.node(&one.path)? != one.before
            {
                continue;
            }

            let mut copy =
                File::create(self.directory.join("incoming").join(hex(&one.before.hash)))?;
            let copied = root
                .copy(&one.path, &mut copy)
                .and_then(|()| flush.add(copy));
            copied
                .and_then(|()| self.accept(&one.before.hash))
                .map_err(|error| self.failure(about(&one.path, error)))?;
        }
        flush.finish().map_err(|error| self.failure(error))
    }

    /// Ends a commit that has written all its changes.
    pub fn finish(&mut self, commit: &Commit) -> io::Result<()> {
        self.save(&commit.applied)
            .map_err(|error| self.failure(error))?;
        self.abandon()
    }

    /// Forgets the commit that has begun, and deletes the contents and records that nothing needs.
    pub fn abandon(&mut self) -> io::Result<()> {
        self.interrupted.clear();
        self.incoming.clear();
        self.tidy().map_err(|error| self.failure(error))
    }

    fn tidy(&self) -> io::Result<()> {
        fs::remove_file(self.directory.join(self.pending_name()))?;
        fs::remove_dir_all(self.directory.join("incoming"))?;

        let all = || self.others.iter().chain(&self.applied);
        let applies = BTreeSet::from_iter(all().filter(|one| one.is_written()).map(|one| one.at));
        let too_old = applies.iter().nth_back(UNDO_DEPTH);
        let replaced =
            all().filter(|one| Some(&one.at) > too_old && !one.result.has_content_of(&one.before));
        let texts = all()
            .flat_map(|one| [one.base, one.source, one.before, one.result])
            .filter(|node| node.is_text);
        let needed = BTreeSet::from_iter(
            texts
                .chain(replaced.map(|one| one.before))
                .map(|node| hex(&node.hash)),
        );
        for content in fs::read_dir(self.directory.join("contents"))? {
            let content = content?;
            if !needed.contains(&*content.file_name().to_string_lossy()) {
                fs::remove_file(content.path())?;
            }
        }

        for other in fs::read_dir(self.directory.join(".."))? {
            let other = other?;
            let age = other
                .metadata()
                .and_then(|found| found.modified())
                .ok()
                .and_then(|time| time.elapsed().ok());
            if age.is_some_and(|age| age > LIFETIME) {
                let _another_apply_may_do_it = fs::remove_dir_all(other.path());
            }
        }
        Ok(())
    }

    fn create_directories(&self) -> io::Result<()> {
        let create = |name| {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(self.directory.join(name))
        };
        create("incoming").and(create("contents"))
    }

    fn write_file(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let temporary = self.directory.join("new");
        let file = File::create(&temporary)?;
        file.write_all_at(&stored::encode(value)?, 0)?;
        sync(&file)?;
        fs::rename(temporary, self.directory.join(name))
    }

    fn failure(&self, error: io::Error) -> io::Error {
        failure(&self.directory, error)
    }
}

fn read_file<T>(
    directory: &Path,
    name: &str,
    decode: fn(&[u8]) -> io::Result<T>,
) -> io::Result<Option<T>> {
    match fs::read(directory.join(name)).and_then(|bytes| decode(&bytes)) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(None)
        }
        read => read.map(Some).map_err(|error| failure(directory, error)),
    }
}

fn failure(directory: &Path, error: io::Error) -> io::Error {
    about(
        &[
            b"the record of applies in ",
            directory.as_os_str().as_bytes(),
        ]
        .concat(),
        error,
    )
}

fn hex(hash: &Hash) -> String {
    blake3::Hash::from(*hash).to_hex().to_string()
}
