//! The command with which nodes correct a restored state.

use std::collections::BTreeMap;

use crate::{FoundVm, ImageId, NodeId, SnapshotId, VmId, VolumeId, layout::layouts};

/// All VMs and volumes of a node, and the snapshots and images of the state that it has, wherever the state places them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportHost {
    pub node: NodeId,
    pub vms: BTreeMap<VmId, FoundVm>,
    pub snapshots: Vec<SnapshotId>,
    pub images: Vec<ImageId>,
    pub volumes: Vec<VolumeId>,
}

layouts! {
    struct ReportHost { node, vms, snapshots, images, volumes }
}
