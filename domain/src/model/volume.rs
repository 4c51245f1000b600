//! Volumes: named folders that outlive VMs, and that several guests can mount at once.

use std::collections::{BTreeMap, BTreeSet};

use super::values::{Labels, Millis};
use crate::{
    ids::{NodeId, VolumeId},
    layout::layouts,
    owners::{Actor, EVERYONE, Ownership},
};

/// Maximum number of paths with volumes in one VM.
pub const MAX_VOLUME_MOUNTS: usize = 8;

/// A volume. Its files are not part of the state, nor of any snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    pub id: VolumeId,
    /// Name, unique among the owner's volumes.
    pub name: String,
    /// The owner, and the other owners that may read the volume.
    pub ownership: Ownership,
    /// The readers that may also write. May contain [`EVERYONE`].
    pub writers: BTreeSet<String>,
    pub labels: Labels,
    pub location: VolumeLocation,
    /// Maximum size of the files in bytes. Only a host folder can have 0, which means no limit.
    pub limit_bytes: u64,
    /// Size of the files at the last report.
    pub used_bytes: u64,
    /// True once a node has created the folder. From then on, a missing folder is an error and not an empty volume.
    pub has_folder: bool,
    pub created_at: Millis,
}

/// Where the files of a volume are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeLocation {
    /// In the data directory of one node. `moves` counts the accepted [`crate::MoveVolume`] commands.
    Node { node: NodeId, moves: u64 },
    /// In a folder that several nodes mount: see [`crate::Node::shared_folder`].
    Shared { folder: u128 },
    /// In an existing folder of a host. The cluster never moves or deletes these files.
    Host {
        node: NodeId,
        path: String,
        is_read_only: bool,
    },
    /// On a node that was removed from the cluster.
    Lost { node: NodeId },
}

/// What a user or a guest may do with the files of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VolumeAccess {
    ReadOnly,
    ReadWrite,
}

/// The volume at one path of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeMount {
    /// In the specification of a snapshot, the volume may have been deleted.
    pub volume: VolumeId,
    pub is_read_only: bool,
    /// True if the VM can never use the volume. The guest still mounts the path, so that calls there fail instead of
    /// reaching its own disk.
    pub is_missing: bool,
}

/// The volumes of a VM, by their paths in the guest. A volume has at most one path.
pub type VolumeMounts = BTreeMap<String, VolumeMount>;

impl Volume {
    /// The only node that has the files. `None` for a shared or a lost volume.
    pub fn node(&self) -> Option<NodeId> {
        match self.location {
            VolumeLocation::Node { node, .. } | VolumeLocation::Host { node, .. } => Some(node),
            VolumeLocation::Shared { .. } | VolumeLocation::Lost { .. } => None,
        }
    }

    pub fn is_lost(&self) -> bool {
        matches!(self.location, VolumeLocation::Lost { .. })
    }

    pub fn is_host_folder(&self) -> bool {
        matches!(self.location, VolumeLocation::Host { .. })
    }

    /// What `by` may do with the files, as far as the user's role allows. `None` for a hidden or a lost volume.
    pub fn access_of(&self, by: &Actor) -> Option<VolumeAccess> {
        if self.is_lost() || !self.ownership.is_seen_by(by) {
            return None;
        }

        let is_writer = self.ownership.is_ruled_by(by)
            || self.writers.contains(&by.owner)
            || self.writers.contains(EVERYONE);
        let is_protected = matches!(
            self.location,
            VolumeLocation::Host {
                is_read_only: true,
                ..
            }
        );
        Some(if is_writer && !is_protected {
            VolumeAccess::ReadWrite
        } else {
            VolumeAccess::ReadOnly
        })
    }
}

impl VolumeAccess {
    pub fn is_read_only(self) -> bool {
        self == Self::ReadOnly
    }
}

layouts! {
    struct Volume { id, name, ownership, writers, labels, location, limit_bytes, used_bytes, has_folder, created_at }
    enum VolumeLocation {
        0: Node { node, moves }, 1: Shared { folder }, 2: Host { node, path, is_read_only }, 3: Lost { node },
    }
    struct VolumeMount { volume, is_read_only; 1: is_missing in "release-0.8" }
}
