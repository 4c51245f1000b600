//! Reasons why files cannot be fetched from other nodes.

use std::{io, time::Duration};

use tonic::Status;

use super::pack::BadPart;
use crate::cluster::peers::PeerError;

/// How long a node may be silent in the middle of a file. A dead connection is found sooner, by HTTP/2 pings.
pub(super) const SILENCE: Duration = Duration::from_secs(30);

/// Reasons why a node cannot provide a file.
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
    /// A received part is invalid.
    #[error(transparent)]
    Bad(#[from] BadPart),
    /// A local file cannot be read or written.
    #[error("the file cannot be written here")]
    Here(#[from] io::Error),
}

impl From<Status> for FetchError {
    fn from(status: Status) -> Self {
        Self::Peer(Box::new(status))
    }
}

/// Reasons why a file could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchFailure {
    /// No node could provide the file.
    #[error("{file} cannot be had: {problem}")]
    NoSource {
        /// Path relative to the data directory.
        file: String,
        /// The problem with each node.
        problem: String,
    },
    /// The received file does not match its checksum.
    #[error(
        "{file} has a wrong checksum after it was fetched: it is damaged on the nodes that have it"
    )]
    Damaged {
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
