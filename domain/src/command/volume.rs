//! Commands for volumes.

use super::fields::Candidate;
use crate::{
    ids::{NodeId, VolumeId},
    layout::layouts,
    model::{Labels, Millis},
};

/// Creates a volume. Answered with `Response::Volume`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateVolume {
    pub id: VolumeId,
    pub name: String,
    pub limit_bytes: u64,
    pub labels: Labels,
    pub placing: VolumePlacing,
    pub candidates: Vec<Candidate>,
}

/// Where a new volume is placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumePlacing {
    /// In the shared folder if a node has one, or else on the node with the most free space.
    Anywhere,
    /// In the data directory of this node.
    On(String),
    /// In an existing folder of a host. Only for administrators.
    Host {
        node: String,
        path: String,
        is_read_only: bool,
    },
}

/// Changes the size limit of a volume. Answered with `Response::Volume`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResizeVolume {
    pub volume: String,
    pub limit_bytes: u64,
}

/// Deletes a volume. One that VMs mount needs `force`, and they lose it. Answered with `Response::DeletedVolume`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteVolume {
    pub volume: String,
    pub force: bool,
}

/// Sets [`crate::Volume::has_folder`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeCreated {
    pub volume: VolumeId,
}

/// Reports the bytes that volumes use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportVolumeUsage {
    pub used: Vec<(VolumeId, u64)>,
}

/// Sets [`crate::Node::shared_folder`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportVolumeFolder {
    pub node: NodeId,
    pub folder: Option<u128>,
}

/// Assigns a volume to the node `to`, which has a complete copy. Refused unless the volume is still on `from`, with this
/// number of `moves`. If `to` is `from`, the command only voids earlier attempts that may still be on their way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveVolume {
    pub volume: VolumeId,
    pub from: NodeId,
    pub to: NodeId,
    pub moves: u64,
}

/// Sets [`crate::Drain::volumes_stay`], for the drain that was requested at `since`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportDrainVolumes {
    pub node: NodeId,
    pub since: Millis,
    pub problem: Option<String>,
}

layouts! {
    struct CreateVolume { id, name, limit_bytes, labels, placing, candidates }
    enum VolumePlacing { 0: Anywhere, 1: On(node), 2: Host { node, path, is_read_only } }
    struct ResizeVolume { volume, limit_bytes }
    struct DeleteVolume { volume, force }
    struct VolumeCreated { volume }
    struct ReportVolumeUsage { used }
    struct ReportVolumeFolder { node, folder }
    struct MoveVolume { volume, from, to, moves }
    struct ReportDrainVolumes { node, since, problem }
}
