//! The command with which nodes correct a restored state.

use std::collections::BTreeMap;

use crate::{FoundVm, ImageId, NodeId, SnapshotId, VmId, layout::layouts};

/// Everything that a node has of the objects in the state, wherever the state places them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportHost {
    pub node: NodeId,
    pub vms: BTreeMap<VmId, FoundVm>,
    pub snapshots: Vec<SnapshotId>,
    pub images: Vec<ImageId>,
}

layouts! {
    struct ReportHost { node, vms, snapshots, images }
}
