//! Tracks which parts of files have changed since a transfer has sent them. Callers hold the lock of the file's content.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
};

use guest::volume::FileId;

pub const CHUNK: u64 = 64 << 10;

/// The copy of a file on the target.
#[derive(Default, PartialEq, Eq)]
pub struct Replica {
    size: u64,
    /// The copy is right up to this length, but for the dirty chunks.
    pub valid: u64,
    pub dirty_chunks: BTreeSet<u64>,
}

impl Replica {
    fn complete(size: u64) -> Self {
        Self {
            size,
            valid: size,
            dirty_chunks: BTreeSet::new(),
        }
    }
}

/// Empty unless a transfer runs.
#[derive(Default)]
pub struct DirtyLog(HashMap<FileId, Replica>);

impl DirtyLog {
    pub fn note_write(&mut self, file: FileId, range: Range<u64>) {
        if let Some(replica) = self.0.get_mut(&file) {
            replica
                .dirty_chunks
                .extend(range.start / CHUNK..range.end.min(replica.valid).div_ceil(CHUNK));
        }
    }

    /// Notes that anything from `offset` on may change.
    pub fn note_cut(&mut self, file: FileId, offset: u64) {
        if let Some(replica) = self.0.get_mut(&file) {
            replica.valid = replica.valid.min(offset);
        }
    }

    /// Returns the state of the copy if it is outdated. The caller must bring it up to date.
    pub fn take(&mut self, file: FileId, size: u64) -> Option<Replica> {
        match self.0.insert(file, Replica::complete(size)) {
            Some(replica) if replica == Replica::complete(size) => None,
            replica => Some(replica.unwrap_or_default()),
        }
    }
}
