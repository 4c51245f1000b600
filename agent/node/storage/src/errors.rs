//! Reasons why files cannot be fetched or used.

use std::io;

use common::host::admission::NoRoom;
use domain::{ImageId, SnapshotId};
use tokio::task::JoinError;

use super::{lineages::NoUser, transfer::FetchFailure};

/// The reason why a snapshot's files cannot be used now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// The host was restarted, and the snapshot's files must be verified first.
    #[error("the host was restarted and the files of snapshot {0} are not verified yet")]
    UnverifiedSnapshot(SnapshotId),
    /// The host was restarted, and the file must be verified first.
    #[error("the host was restarted and the file {0} is not verified yet")]
    UnverifiedFile(String),
    /// A file is damaged.
    #[error("{0}")]
    Damaged(String),
}

/// The reason why files are not on this node.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("the snapshot was deleted meanwhile")]
    SnapshotGone,
    #[error("the image {0:?} was deleted meanwhile")]
    ImageGone(String),
    /// A file of an image does not match its name, or is gone.
    #[error(
        "its file {0} is damaged or missing, and no other node has it; import the image again, which replaces the file"
    )]
    BlobLost(String),
    /// The state has no such image.
    #[error("the image {0} is not known")]
    UnknownImage(ImageId),
    #[error("the agent ends")]
    AgentEnds,
    /// Nothing waits for the files any more.
    #[error("the download is no longer needed")]
    NotNeeded,
    /// The files cannot be used.
    #[error(transparent)]
    Unusable(#[from] Unusable),
    /// A file could not be fetched.
    #[error(transparent)]
    FetchFailure(#[from] FetchFailure),
    /// The lineage has no group on this host.
    #[error(transparent)]
    NoUser(#[from] NoUser),
    /// The host has no room for the files.
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    /// A file of an image is missing.
    #[error("image {name:?}")]
    Image {
        /// Name of the image.
        name: String,
        #[source]
        source: Box<Self>,
    },
    /// A local file cannot be used.
    #[error("cannot {what}")]
    File {
        /// The failed action.
        what: &'static str,
        #[source]
        source: io::Error,
    },
    /// A task has panicked.
    #[error("a task failed")]
    Task(#[from] JoinError),
}
