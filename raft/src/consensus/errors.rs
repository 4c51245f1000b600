//! Errors of starting, proposing and reading.

use super::{app::AppError, snapshots::SnapshotError};
use crate::{log::LogError, types::TypeConfig};

/// The node cannot start. Retrying does not help.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The snapshots cannot be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The snapshot cannot be decoded: a newer agent wrote it, or it is damaged.
    #[error("the snapshot of the replicated state cannot be restored")]
    Restore(#[source] AppError),
    /// The log begins after the snapshot ends.
    #[error(
        "the state of this node is damaged: its log begins after {purged}, but its snapshot ends at {snapshot}. \
         Remove the node from the cluster, empty its data directory, and join again"
    )]
    Gap {
        /// The last purged log index.
        purged: u64,
        /// The last index that the snapshot includes; 0 without a snapshot.
        snapshot: u64,
    },
    /// The configured timeouts contradict each other.
    #[error("the configuration of the consensus is invalid")]
    Config(#[source] Box<openraft::ConfigError>),
    #[error("the consensus did not start")]
    Raft(#[source] Box<openraft::errors::Fatal<TypeConfig>>),
    /// A task panicked during the start.
    #[error("the start was interrupted")]
    Interrupted(#[source] tokio::task::JoinError),
}

/// The folder of a member could not be created.
#[derive(Debug, thiserror::Error)]
pub enum BeginError {
    /// The log cannot be written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The snapshot cannot be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// A node could not create a new cluster.
#[derive(Debug, thiserror::Error)]
#[error("the cluster could not be initialized")]
pub struct InitializeError(#[source] pub Box<dyn std::error::Error + Send + Sync>);

/// A proposal without a known outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The proposal may have been applied, or may still be.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The proposal is larger than [`domain::codec::PROPOSAL_LIMIT`].
    #[error("the request has {size} bytes, more than the limit of {limit}")]
    TooLarge {
        /// Size of the proposal in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The leader cannot decode the proposal. Nothing was applied.
    #[error("the leader cannot decode the request: its agent has another version")]
    Unreadable,
}

/// Why the cluster has not answered a proposal or a linearizable read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// There has been no leader with a majority for some time.
    #[error("the cluster has no leader: a majority of its voters is needed")]
    NoLeader,
    /// The deadline has passed.
    #[error("the cluster did not answer in time")]
    Deadline,
    /// The node is stopping or has failed.
    #[error("the node is stopping")]
    Stopped,
}
