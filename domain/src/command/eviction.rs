//! Commands that say which copies of images and snapshots the nodes keep.

use std::{collections::BTreeSet, fmt};

use crate::{
    ids::{ImageId, NodeId, SnapshotId},
    layout::layouts,
    model::{DrainCopies, Life, Millis},
};

/// An object of which nodes hold copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holding {
    Image(ImageId),
    Snapshot(SnapshotId),
}

impl fmt::Display for Holding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image(id) => write!(f, "image/{id}"),
            Self::Snapshot(id) => write!(f, "snapshot/{id}"),
        }
    }
}

impl Holding {
    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once('/')? {
            ("image", id) => id.parse().ok().map(Self::Image),
            ("snapshot", id) => id.parse().ok().map(Self::Snapshot),
            _ => None,
        }
    }
}

/// Gives up copies on `node`, in this order. Each eviction that [`crate::Retention`] no longer allows is refused on its
/// own, so the proposer reads the result from the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evict {
    pub node: NodeId,
    pub evictions: Vec<Eviction>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Eviction {
    pub object: Holding,
    pub ground: EvictionGround,
}

/// Why a copy may go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionGround {
    /// This other node is online and has the files.
    HeldBy(NodeId),
    /// A build can make the object again, so it is deleted with its last copy. A build that reuses a step changes this
    /// lifetime, which voids the eviction.
    BuildCache(Life),
    /// The bucket has the files, and belongs to this cluster.
    InBucket,
}

/// Reports on the last copies on `node`, for the drain that was requested at `since`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportDrainCopies {
    pub node: NodeId,
    pub since: Millis,
    pub copies: DrainCopies,
}

/// Sets the nodes that never evict an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetImageCopies {
    pub image: String,
    pub nodes: BTreeSet<NodeId>,
}

layouts! {
    enum Holding { 0: Image(id), 1: Snapshot(id) }
    struct Evict { node, evictions }
    struct Eviction { object, ground }
    enum EvictionGround { 0: HeldBy(node), 1: BuildCache(life), 2: InBucket in "bucket" }
    struct ReportDrainCopies { node, since, copies }
    struct SetImageCopies { image, nodes }
}
