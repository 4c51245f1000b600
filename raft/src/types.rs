//! Instantiates openraft's generic types. Used by the log, the state machine and the transport.

use std::fmt;

use bytes::Bytes;
use openraft::{EmptyNode, impls::leader_id_adv, type_config::alias};

/// Content of a log entry: proposals that were made at about the same time, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Batch(pub Vec<Bytes>);

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} proposals", self.0.len())
    }
}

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
        LeaderId = LeaderId,
);

/// A leader or a candidate. Ordered by term and then by node, so a term can have several leaders, one after the other.
/// All members must use the same order.
pub type LeaderId = leader_id_adv::LeaderId<u64, u64>;
/// A position in the log.
pub type LogId = openraft::LogId<LeaderId>;
/// The vote of a node.
pub type Vote = openraft::Vote<LeaderId>;
/// An entry of the log.
pub type Entry = alias::EntryOf<TypeConfig>;
/// The members of the Raft cluster, and the log position of their last change.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// Metadata of a snapshot.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot with its metadata.
pub type Snapshot = alias::SnapshotOf<TypeConfig, SnapshotBytes>;
/// An error of the log or snapshot storage.
pub type StorageError = std::io::Error;

/// Returns the position of the entry that `node` has written at `index` as the leader of `term`.
pub fn log_id(term: u64, node: u64, index: u64) -> LogId {
    let leader = LeaderId {
        term,
        node_id: node,
    };
    LogId::new(leader, index)
}
