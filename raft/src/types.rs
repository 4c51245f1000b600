//! Instantiates openraft's generic types. Used by the log, the state machine and the transport.

use bytes::Bytes;
use openraft::EmptyNode;

/// Content of a log entry: proposals that were made at about the same time, in order. They share an entry because
/// openraft writes and syncs one entry at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Batch(pub Vec<Bytes>);

/// Outcomes of the proposals in a [`Batch`], in order. Empty for entries without proposals.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Outcomes(pub Vec<Bytes>);

/// A complete snapshot of the state machine, in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotBytes(pub Bytes);

openraft::declare_raft_types!(
    /// openraft's type configuration for this crate.
    pub TypeConfig:
        D = Batch,
        R = Outcomes,
        NodeId = u64,
        Node = EmptyNode,
        SnapshotData = SnapshotBytes,
        AsyncRuntime = crate::alone::Runtime,
);

/// A position in the log.
pub type LogId = openraft::LogId<u64>;
/// The vote of a node.
pub type Vote = openraft::Vote<u64>;
/// An entry of the log.
pub type Entry = openraft::Entry<TypeConfig>;
/// The members of the Raft cluster, and the log position of their last change.
pub type StoredMembership = openraft::StoredMembership<u64, EmptyNode>;
/// Metadata of a snapshot.
pub type SnapshotMeta = openraft::SnapshotMeta<u64, EmptyNode>;
/// The openraft instance.
pub type Raft = openraft::Raft<TypeConfig>;
/// An error of the log or snapshot storage.
pub type StorageError = openraft::StorageError<u64>;
