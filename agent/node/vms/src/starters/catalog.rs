//! The starters that a node has. Each has a record `starters/STREAM.json`, whose modification time is its last use.
//!
//! Nothing here is synced to disk. Each agent verifies a starter before its first use.

use std::{
    cmp::Reverse,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use os::files::remove_if_there;
use qemu::{
    checksum::{Checksum, StreamRef},
    layout::{Layout, write_whole},
    names::{BaseName, StreamName},
    sparse::allocated_bytes,
};
use serde::{Deserialize, Serialize};
use storage::{
    files::FileSet,
    pins::{FilePin, Pins},
};

use super::profile::Profile;
use crate::starter::Starter;

/// Maximum number of starters on a node.
const MAX_STARTERS: usize = 32;

/// What is stored about a starter.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StarterRecord {
    pub profile: Profile,
    pub base: BaseName,
    pub stream: StreamName,
    pub stream_checksum: Checksum,
}

/// A starter as a cache on the node's disk.
#[derive(Debug, Clone)]
pub struct StarterInfo {
    pub key: String,
    pub owner: String,
    pub cpus: u32,
    pub memory_bytes: u64,
    /// The stream and the base. Snapshots and VMs may need the base, too.
    pub files: FileSet,
    /// Disk space of these files.
    pub bytes: u64,
    pub last_used: SystemTime,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub profile: Profile,
    pub starter: Arc<Starter>,
    pub last_used: SystemTime,
    record: PathBuf,
    base_and_stream: [PathBuf; 2],
    /// When the files had last been written at the time of their verification.
    verified: Option<SystemTime>,
}

impl Entry {
    pub fn key(&self) -> &str {
        &self.starter.stream.name.0
    }

    /// True if this agent has verified the files, and they were not written or removed since.
    pub fn is_verified(&self) -> bool {
        self.verified.is_some() && self.verified == self.last_written().ok()
    }

    pub fn note_verified(&mut self) -> io::Result<()> {
        self.verified = Some(self.last_written()?);
        Ok(())
    }

    fn last_written(&self) -> io::Result<SystemTime> {
        let [base, stream] = &self.base_and_stream;
        Ok(modified(base)?.max(modified(stream)?))
    }

    pub fn note_use(&mut self) {
        self.last_used = SystemTime::now();
        let saved = File::open(&self.record).and_then(|file| file.set_modified(self.last_used));
        if let Err(error) = saved {
            tracing::debug!(%error, "cannot record the use of a starter; the next agent may drop it early");
        }
    }

    pub fn info(&self) -> StarterInfo {
        let files = self.base_and_stream.iter().flat_map(fs::metadata);
        StarterInfo {
            key: self.key().to_owned(),
            owner: self.profile.owner.clone(),
            cpus: self.profile.cpus(),
            memory_bytes: self.profile.memory_bytes(),
            files: self.starter.pin.files(),
            bytes: files.map(|file| allocated_bytes(&file)).sum(),
            last_used: self.last_used,
        }
    }
}

#[derive(Debug)]
pub(super) struct Catalog {
    layout: Layout,
    entries: Vec<Entry>,
    pins: Pins,
}

impl Catalog {
    /// Reads the records, and deletes those that are incomplete.
    pub fn open(layout: Layout, pins: Pins) -> io::Result<Self> {
        let mut catalog = Self {
            layout,
            entries: Vec::new(),
            pins,
        };
        fs::create_dir_all(catalog.folder())?;

        for entry in fs::read_dir(catalog.folder())? {
            let path = entry?.path();
            match serde_json::from_slice(&fs::read(&path)?) {
                Ok(record) if path == catalog.path_of(&record) => {
                    catalog.insert(record, modified(&path)?)
                }
                Ok(_) | Err(_) => {
                    tracing::warn!(path = %path.display(), "dropping a starter whose record is incomplete");
                    fs::remove_file(path)?;
                }
            }
        }
        Ok(catalog)
    }

    fn folder(&self) -> PathBuf {
        self.layout.root().join("starters")
    }

    fn path_of(&self, record: &StarterRecord) -> PathBuf {
        self.folder().join(format!("{}.json", record.stream))
    }

    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub fn find(&mut self, profile: &Profile) -> Option<&mut Entry> {
        self.entries
            .iter_mut()
            .find(|entry| entry.profile == *profile)
    }

    /// Stores a new starter. If there are too many, the owner with the most loses the one that was used least recently.
    pub fn add(&mut self, record: StarterRecord) -> io::Result<()> {
        write_whole(&self.path_of(&record), &serde_json::to_vec_pretty(&record)?)?;
        self.insert(record, SystemTime::now());

        if self.entries.len() <= MAX_STARTERS {
            return Ok(());
        }

        let surplus = self
            .entries
            .iter()
            .max_by_key(|entry| {
                (
                    self.count_of(&entry.profile.owner),
                    Reverse(entry.last_used),
                )
            })
            .map(|entry| entry.key().to_owned());
        self.remove_if(|entry| Some(entry.key()) == surplus.as_deref())
    }

    fn count_of(&self, owner: &str) -> usize {
        self.entries
            .iter()
            .filter(|entry| entry.profile.owner == owner)
            .count()
    }

    fn insert(&mut self, record: StarterRecord, last_used: SystemTime) {
        let pin = self.pin(&record.base, &record.stream);
        let stream = StreamRef {
            name: record.stream.clone(),
            checksum: record.stream_checksum,
            base: record.base.clone(),
        };

        self.entries.push(Entry {
            record: self.path_of(&record),
            base_and_stream: [
                self.layout.base(&record.base),
                self.layout.stream(&record.stream),
            ],
            profile: record.profile,
            starter: Arc::new(Starter::new(stream, pin)),
            last_used,
            verified: None,
        });
    }

    /// Removes starters. The next collection deletes their files, unless something else refers to them.
    pub fn remove_if(&mut self, condition: impl Fn(&Entry) -> bool) -> io::Result<()> {
        self.entries
            .extract_if(.., |entry| condition(entry))
            .try_for_each(|entry| remove_if_there(&entry.record))
    }

    /// Protects a base and a stream from the sweep until the result is dropped.
    pub fn pin(&self, base: &BaseName, stream: &StreamName) -> FilePin {
        let pin = self.pins.pin();
        pin.add(&FileSet {
            bases: [base.0.clone()].into(),
            streams: [stream.0.clone()].into(),
            ..FileSet::default()
        });
        pin
    }
}

fn modified(path: &Path) -> io::Result<SystemTime> {
    fs::metadata(path)?.modified()
}
