//! The [working sets](crate::working_set) on a node: an optional small file for each stream. The files are not synced,
//! because a damaged one only counts as missing.

use std::{
    collections::{BTreeSet, VecDeque},
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use os::files::remove_if_there;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::{
    layout::{self, Layout, write_whole},
    memory_map::MemoryMap,
    names::{BaseName, StreamName},
    working_set::{Faults, WorkingSet},
};

/// Number of new sets by which a subscriber may lag.
const BACKLOG: usize = 1024;
/// Number of entries of a [`Recent`]. Each takes about 10 KiB.
const KEPT: usize = 256;

/// What the latest forks have shown, the most recently used first. Only in memory: the next fork records it again.
#[derive(Debug)]
struct Recent<K, V>(Mutex<VecDeque<(K, Arc<V>)>>);

impl<K: PartialEq, V> Recent<K, V> {
    fn get(&self, key: &K) -> Option<Arc<V>> {
        let mut kept = self.0.lock();
        let position = kept.iter().position(|(other, _)| other == key)?;
        let (key, value) = kept.remove(position)?;
        kept.push_front((key, Arc::clone(&value)));
        Some(value)
    }

    fn set(&self, key: K, value: V) {
        let mut kept = self.0.lock();
        kept.retain(|(other, _)| *other != key);
        kept.push_front((key, Arc::new(value)));
        kept.truncate(KEPT);
    }
}

/// The folder of working sets.
#[derive(Debug)]
pub struct WorkingSets {
    layout: Layout,
    /// Forks of one snapshot offer their sets at the same moment.
    writing: Mutex<()>,
    recorded: broadcast::Sender<StreamName>,
    faults: Recent<StreamName, Faults>,
    /// The first pages of the latest fork that has mapped a base.
    of_bases: Recent<BaseName, WorkingSet>,
}

impl WorkingSets {
    /// The working sets in a data directory.
    pub fn new(layout: Layout) -> Self {
        Self {
            layout,
            writing: Mutex::default(),
            recorded: broadcast::Sender::new(BACKLOG),
            faults: Recent(Mutex::default()),
            of_bases: Recent(Mutex::default()),
        }
    }

    fn path(&self, stream: &StreamName) -> PathBuf {
        self.layout.root().join(layout::working_set(stream))
    }

    /// Reads the set of a stream whose guest has `memory_pages`. `None` if it is missing or damaged.
    pub fn read(&self, stream: &StreamName, memory_pages: u32) -> Option<WorkingSet> {
        WorkingSet::parse(&fs::read(self.path(stream)).ok()?, memory_pages)
    }

    /// Stores the set of a stream, unless the stream has one or is gone.
    pub(crate) fn offer(
        &self,
        stream: &StreamName,
        memory_pages: u32,
        set: &WorkingSet,
    ) -> io::Result<()> {
        let _writing = self.writing.lock();
        if self.layout.stream(stream).exists() && self.read(stream, memory_pages).is_none() {
            write_whole(&self.path(stream), &serde_json::to_vec(set)?)?;
            let _unheard = self.recorded.send(stream.clone());
        }
        Ok(())
    }

    /// The faults of an earlier fork of `stream` on this node.
    pub fn faults(&self, stream: &StreamName) -> Option<Arc<Faults>> {
        self.faults.get(stream)
    }

    /// Keeps the faults of a fork, unless those of an earlier one are known.
    pub(crate) fn offer_faults(&self, stream: &StreamName, faults: Faults) {
        if self.faults.get(stream).is_none() {
            self.faults.set(stream.clone(), faults);
        }
    }

    /// The first pages of the latest fork on this node whose memory has the same base as `map`.
    pub(crate) fn of_relative(&self, map: &MemoryMap) -> Option<Arc<WorkingSet>> {
        self.of_bases.get(map.files().first()?)
    }

    /// Keeps the first pages of a fork that has mapped `map`, for later snapshots of its parent.
    pub(crate) fn note_relative(&self, map: &MemoryMap, set: &WorkingSet) {
        if let Some(base) = map.files().first() {
            self.of_bases.set(base.clone(), set.clone());
        }
    }

    /// Subscribes to the streams for which this node records a set from now on.
    pub fn recorded(&self) -> broadcast::Receiver<StreamName> {
        self.recorded.subscribe()
    }

    /// Removes the sets and partial files of streams that are neither here nor `arriving`.
    pub fn remove_orphans(&self, arriving: &BTreeSet<String>) -> io::Result<()> {
        // List the sets first: a new set is recorded after its stream.
        let sets = names(&self.layout.working_sets())?;
        let streams = names(&self.layout.streams())?;

        for name in sets {
            let stream = Path::new(&name).file_stem().unwrap_or_default();
            if !streams.contains(stream) && !arriving.contains(&*stream.to_string_lossy()) {
                remove_if_there(&self.layout.working_sets().join(&name))?;
            }
        }
        Ok(())
    }
}

fn names(folder: &Path) -> io::Result<BTreeSet<OsString>> {
    fs::read_dir(folder)?
        .map(|entry| Ok(entry?.file_name()))
        .collect()
}
