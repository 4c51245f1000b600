//! The interface of a storage engine for the log, and its errors.

use std::{ops::Range, path::PathBuf, sync::Arc};

use bytes::Bytes;
use parking_lot::RwLock;

/// Keys of the single values that are stored besides the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    /// The cluster and node to which the log belongs.
    Identity,
    /// The last vote.
    Vote,
    /// The last index known to be committed.
    Committed,
    /// The last purged index.
    Purged,
}

/// A storage engine: stores records under consecutive indexes, and a few single values. The caller serializes all
/// writes. Reads may come at any time from any thread.
///
/// A write is visible to readers at once. Writes are never reordered. They are durable after [`LogBackend::sync`].
pub trait LogBackend: Send + Sync + 'static {
    /// Returns true if there is disk space for records of `bytes` bytes in total, even if other processes fill the
    /// disk. Discarding records needs no space.
    fn has_room(&self, bytes: usize) -> Result<bool, LogError> {
        let _ = bytes;
        Ok(true)
    }

    /// Returns false if the log must use Tokio's blocking threads instead of its own. A simulation decides when those
    /// run. The mark then follows only votes.
    fn allows_own_threads(&self) -> bool {
        true
    }

    /// Appends records atomically.
    fn append(&self, records: &[(u64, Bytes)]) -> Result<(), LogError>;

    /// Returns the existing records in `range`, in order, until their total size reaches `max_bytes`. Returns at least
    /// one record if there is any.
    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<(u64, Bytes)>, LogError>;

    /// Removes all records from index `from` on, atomically.
    fn truncate(&self, from: u64) -> Result<(), LogError>;

    /// Removes at most `limit` parts of the records up to and including `index`. Returns true if some may be left.
    fn remove_upto(&self, index: u64, limit: usize) -> Result<bool, LogError>;

    /// Stores a value.
    fn put(&self, key: Key, value: &[u8]) -> Result<(), LogError>;

    /// Returns a stored value.
    fn get(&self, key: Key) -> Result<Option<Vec<u8>>, LogError>;

    /// Passes all writes to the operating system, so that they survive a crash of the process.
    fn flush(&self) -> Result<(), LogError>;

    /// Makes all writes durable: they are on the device when this returns.
    fn sync(&self) -> Result<(), LogError>;

    /// Stores the mark, a value of a few bytes. It is kept separately from all other data, so that damage to the log
    /// does not affect it. It is on the device when this returns. May be called concurrently with other writes.
    fn mark(&self, value: &[u8]) -> Result<(), LogError>;

    /// Returns the mark. Empty if none was stored.
    fn marked(&self) -> Result<Vec<u8>, LogError>;
}

/// An error of the log. The log is never repaired or deleted automatically: a member that forgets its votes or
/// acknowledged records can cause the cluster to lose committed data.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// There is no log where one is expected.
    #[error(
        "there is no log in {0}, although this node has been a member. If other nodes still form a cluster, remove \
         this node from it, empty its data directory, and join again. If all nodes have lost their logs, keep the \
         directory and restore a backup into it (`fpagent restore`): this keeps the VMs' disks"
    )]
    Missing(PathBuf),
    /// There is a log where none is expected.
    #[error(
        "{0} already contains a log, although this node is new: empty its data directory first"
    )]
    Exists(PathBuf),
    /// Another process has the log open.
    #[error("the log in {path} is in use: is another agent running on the same data directory?")]
    Locked {
        path: PathBuf,
        /// Error of the storage engine.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The log cannot be opened.
    #[error(
        "the log in {path} cannot be opened. If the disk works, fix the reported cause. Otherwise remove the node from \
         the cluster, empty its data directory, and join again"
    )]
    Open {
        path: PathBuf,
        /// Error of the storage engine or the operating system.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A record is missing or differs from what was written.
    #[error(
        "the log of this node is damaged: {0}. The node must not vote again. If other nodes still form a cluster, \
         remove this node from it, empty its data directory, and join again. If all nodes have lost their logs, keep \
         the directory and restore a backup into it (`fpagent restore`): this keeps the VMs' disks"
    )]
    Damaged(String),
    #[error("the log belongs to {found}, not to {expected}: this is another node's data directory")]
    Foreign {
        /// Owner of the log that was found.
        found: String,
        /// Expected owner.
        expected: String,
    },
    /// The log could not be read or written.
    #[error("the log could not be {doing}")]
    Io {
        /// What was attempted, as a past participle.
        doing: &'static str,
        /// Error of the storage engine or the operating system.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// An earlier write failed. Later writes could be lost, so the log refuses them.
    #[error("an earlier write to the log failed ({0}): the agent must be restarted")]
    Poisoned(String),
    #[error("the log is closed")]
    Closed,
}

impl LogError {
    /// Wraps an error of the storage engine or the operating system.
    pub fn io(
        doing: &'static str,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self::Io {
            doing,
            source: source.into(),
        }
    }

    /// Returns the error and its causes in one line, for callers that store only text.
    pub fn chain(&self) -> String {
        let mut text = self.to_string();
        let mut cause = std::error::Error::source(self);
        while let Some(error) = cause {
            text.push_str(": ");
            text.push_str(&error.to_string());
            cause = error.source();
        }
        text
    }
}

impl From<LogError> for std::io::Error {
    /// Includes the causes in the message, because openraft keeps only text.
    fn from(error: LogError) -> Self {
        Self::other(error.chain())
    }
}

/// The storage engine. `None` after the log was closed.
pub(super) type SharedBackend = Arc<RwLock<Option<Box<dyn LogBackend>>>>;
