//! Commands that decide on which node a suspended VM continues.

use super::fields::Candidate;
use crate::{
    ids::{NodeId, OperationId},
    layout::layouts,
};

/// Allows `node` to start the guest of a tentative resume. Refused if the resume has ended or was reassigned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimResume {
    pub operation: OperationId,
    pub node: NodeId,
}

/// Gives a tentative resume of the node `from` to one of `candidates`. The resume fails if none can take it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReassignResume {
    pub operation: OperationId,
    pub from: NodeId,
    /// Why `from` does not resume the VM.
    pub reason: String,
    /// True if the leader misses the node. False if the node reports a failure.
    pub is_offline: bool,
    /// The online nodes. Those that have failed at the resume only send its files.
    pub candidates: Vec<Candidate>,
}

layouts! {
    struct ClaimResume { operation, node }
    struct ReassignResume { operation, from, reason, is_offline, candidates }
}
