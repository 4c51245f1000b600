//! Reasons why files cannot be fetched from other nodes or the bucket.

use std::{io, time::Duration};

use common::cluster::peers::PeerError;
use store::BucketError;
use tonic::Status;

use super::{pack::BadPart, stored::StoredError};

/// How long a node may be silent in the middle of a file. A dead connection is found sooner, by HTTP/2 pings.
pub(super) const SILENCE: Duration = Duration::from_secs(30);

/// Reasons why a source cannot provide a file.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The node cannot be called.
    #[error("it cannot be reached")]
    Unreachable(#[from] PeerError),
    /// The node returned an error.
    #[error("it did not send the file: {}", .0.message())]
    Peer(#[source] Box<Status>),
    /// The answer ended too early.
    #[error("its answer was cut off")]
    Cut,
    /// The node has stopped sending.
    #[error("it sent nothing for {} s", SILENCE.as_secs())]
    Silent,
    /// The request was dropped in favour of another source.
    #[error("it is offline")]
    Offline,
    #[error(transparent)]
    Bucket(StoredError),
    /// A received part is invalid.
    #[error(transparent)]
    Bad(#[from] BadPart),
    /// A local file cannot be read or written.
    #[error("the file cannot be written here")]
    Here(#[from] io::Error),
}

impl FetchError {
    /// True if an object is missing or damaged in the bucket.
    pub(super) fn is_damage(&self) -> bool {
        matches!(self, Self::Bucket(error) if error.is_damage())
    }

    /// True if the bucket has asked to try again later.
    pub(super) fn is_busy(&self) -> bool {
        matches!(
            self,
            Self::Bucket(StoredError::Bucket(BucketError::Busy(_)))
        )
    }
}

impl From<StoredError> for FetchError {
    fn from(error: StoredError) -> Self {
        match error {
            StoredError::Local(error) => Self::Here(error),
            error => Self::Bucket(error),
        }
    }
}

impl From<BucketError> for FetchError {
    fn from(error: BucketError) -> Self {
        Self::Bucket(error.into())
    }
}

impl From<Status> for FetchError {
    fn from(status: Status) -> Self {
        Self::Peer(Box::new(status))
    }
}

/// Reasons why a file could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchFailure {
    /// No source could provide the file.
    #[error("{file} cannot be had: {problem}")]
    NoSource {
        /// Path relative to the data directory.
        file: String,
        /// The problem with each source.
        problem: String,
    },
    /// The received file does not match its checksum.
    #[error("{file} has a wrong checksum after it was fetched: it is damaged where it came from")]
    Damaged {
        /// Path relative to the data directory.
        file: String,
    },
    /// The file's only copy is in the bucket, and cannot be read.
    #[error("no node has {file}, and {problem}; `fpagent store check` lists what is affected")]
    DamagedInBucket {
        /// Path relative to the data directory.
        file: String,
        problem: String,
    },
    #[error(
        "the rest of {file} cannot be fetched: its holders have been offline for {seconds} s ({problem})"
    )]
    HoldersGone {
        /// Path relative to the data directory.
        file: String,
        seconds: u64,
        problem: String,
    },
    #[error("the rest of {file} is lost: its last copy was removed while it was fetched")]
    Lost {
        /// Path relative to the data directory.
        file: String,
    },
    #[error("{file} cannot be written")]
    Here {
        /// Path relative to the data directory.
        file: String,
        #[source]
        source: io::Error,
    },
}
