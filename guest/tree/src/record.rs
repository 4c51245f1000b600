//! What earlier applies from one source have brought into a tree, so that the next one brings only what is new. Git
//! keeps that knowledge in the parents of a merge. Here the target keeps it, so that an `undo` of a VM takes it back too.
//!
//! Applies of `/src` to `project`, and of `/src/lib` to `project/lib`, must know of each other. So a record belongs to the
//! two directories without the names that both end with, and an apply sees the part of it below these names.
//!
//! | in the record's directory | content |
//! |---|---|
//! | `applied` | An [`Applied`] for each path |
//! | `pending-HASH` | The [`Commit`] that is being written, or was interrupted |
//! | `contents/HASH` | The source's texts, which are the bases of later merges. During a commit also all else that it needs |
//! | `incoming/HASH` | Contents that are not verified yet |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io,
    ops::Range,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{DirBuilderExt as _, FileExt as _},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};

use crate::{
    message::{Applied, Change, Chunk, Commit, Hash, LENGTH, PROTOCOL, decode, encode},
    names::{about, join, split},
    root::{Root, read_range},
};

/// A record is deleted this long after its last apply.
const LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

pub struct Record {
    directory: PathBuf,
    /// The path of the root in the stored record.
    prefix: Vec<u8>,
    /// The stored entries that are not below the root.
    others: Vec<Applied>,
    /// Relative to the root.
    pub applied: Vec<Applied>,
    /// The writes of an interrupted commit, whose staged files may still exist.
    pub interrupted: Vec<Change>,
    incoming: BTreeSet<Hash>,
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
        let name = [PROTOCOL.as_bytes(), key.as_bytes(), from, to].join(&0);
        let mut record = Self {
            directory: records.join(hex(blake3::hash(&name).as_bytes())),
            prefix,
            others: Vec::new(),
            applied: Vec::new(),
            interrupted: Vec::new(),
            incoming: BTreeSet::new(),
        };

        let start = if record.prefix.is_empty() {
            Vec::new()
        } else {
            [&record.prefix, b"/".as_slice()].concat()
        };
        for one in record
            .read_file::<Vec<Applied>>("applied")?
            .unwrap_or_default()
        {
            match one.path.strip_prefix(start.as_slice()) {
                Some(path) => record.applied.push(Applied {
                    path: path.to_vec(),
                    ..one
                }),
                None => record.others.push(one),
            }
        }
        if let Some(pending) = record.read_file(&record.pending_name())? {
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
        self.write_file(
            "applied",
            &Vec::from_iter(self.others.iter().cloned().chain(own)),
        )
    }

    /// Counts as applied what an interrupted commit has written.
    fn add_interrupted(&mut self, pending: Commit, root: &mut Root) -> io::Result<()> {
        let mut unwritten = BTreeSet::new();
        for change in &pending.writes {
            let node = root.node(&change.path)?;
            if !node.has_content_of(&change.after) || node.mode != change.after.mode {
                unwritten.insert(&change.path);
            }
        }

        let written = pending
            .applied
            .into_iter()
            .filter(|one| !unwritten.contains(&one.path));
        let all = BTreeMap::from_iter(
            self.applied
                .drain(..)
                .chain(written)
                .map(|one| (one.path.clone(), one)),
        );
        self.applied = all.into_values().collect();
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
        let is_first = self.incoming.insert(*hash);
        let path = self.directory.join("incoming").join(hex(hash));
        let written = self.create_directories().and_then(|()| {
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
            return Err(io::Error::other(
                "a content differs from the source's description of it",
            ));
        }
        fs::rename(path, self.directory.join("contents").join(hex(hash)))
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

        let versions = self
            .others
            .iter()
            .chain(&self.applied)
            .flat_map(|one| [one.base, one.source]);
        let needed = BTreeSet::from_iter(
            versions
                .filter(|node| node.is_text)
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

    fn read_file<T: DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        match fs::read(self.directory.join(name)).and_then(|bytes| decode(&bytes)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| self.failure(error)),
        }
    }

    fn write_file(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let temporary = self.directory.join("new");
        let file = File::create(&temporary)?;
        file.write_all_at(&encode(value)?[LENGTH..], 0)?;
        file.sync_all()?;
        fs::rename(temporary, self.directory.join(name))
    }

    fn failure(&self, error: io::Error) -> io::Error {
        about(
            &[
                b"the record of applies in ",
                self.directory.as_os_str().as_bytes(),
            ]
            .concat(),
            error,
        )
    }
}

fn hex(hash: &Hash) -> String {
    blake3::Hash::from(*hash).to_hex().to_string()
}
