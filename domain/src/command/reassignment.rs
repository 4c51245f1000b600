//! Commands that decide on which node a [tentative](crate::Vm::tentative) VM starts.

use crate::{Candidate, NodeId, VmId, layout::layouts};

/// Allows `node` to start those of `vms` that are still assigned to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimVms {
    pub node: NodeId,
    pub vms: Vec<VmId>,
}

/// Gives the tentative VMs of the offline node `from` to `candidates`, as far as these can take them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReassignVms {
    pub from: NodeId,
    pub candidates: Vec<Candidate>,
}

layouts! {
    struct ClaimVms { node, vms }
    struct ReassignVms { from, candidates }
}
