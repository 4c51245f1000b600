//! The interface between the consensus and the replicated state machine. Implemented by [`crate::node`] and by tests.

use std::{collections::BTreeMap, error::Error};

/// A deterministic state machine: the same proposals in the same order produce the same state and outcomes on every
/// node. The initial state is the type's default.
pub trait App: Default + Send + Sync + 'static {
    /// An immutable view of the state for readers. Must be cheap to clone.
    type View: Clone + Send + Sync + 'static;

    /// Returns true if a proposal can be decoded. The leader checks this before it appends the proposal: an undecodable
    /// entry in the log would stop every member, and again at every start.
    fn is_readable(proposal: &[u8]) -> bool;

    /// Applies a proposal and returns its outcome. A rejected command is an outcome. An error stops the node
    /// permanently.
    fn apply(&mut self, proposal: &[u8]) -> Result<Vec<u8>, AppError>;

    /// Returns the current state.
    fn view(&self) -> Self::View;

    /// Encodes a complete state for [`App::restore`]. May be slow, because the state machine continues in parallel.
    fn snapshot(view: &Self::View) -> Vec<u8>;

    /// Decodes a state from a snapshot.
    fn restore(snapshot: &[u8]) -> Result<Self, AppError>;

    /// Returns the nodes that belong to the cluster, by id. While it is empty, the Raft membership stays unchanged.
    fn members(&self) -> Members;
}

/// Nodes that belong to the cluster, by id.
pub type Members = BTreeMap<u64, Member>;

/// A node that belongs to the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Failure domain of the node; empty if not known. All nodes without a zone count as one zone.
    pub zone: String,
    /// True if the node is ephemeral, or has never started. It is added as a learner and is ignored otherwise.
    pub cannot_vote: bool,
}

/// A proposal or snapshot cannot be decoded. The node stops, because its state would otherwise diverge from that of the
/// other nodes.
#[derive(Debug, thiserror::Error)]
#[error("the replicated state cannot be continued")]
pub struct AppError(#[source] pub Box<dyn Error + Send + Sync>);
