//! The replicated data: the desired state of the cluster, and the few facts about it that every node must know.
//!
//! All collections are ordered maps of shared (`Arc`) values; collections that can grow large share their parts too. A
//! clone of the state is therefore cheap: readers keep their copy while the next command is applied.

mod device;
mod image;
mod layers;
mod life;
mod map;
mod node;
mod operation;
mod serving;
mod snapshot;
mod spec;
mod vm;

pub use device::*;
pub use image::*;
pub use layers::*;
pub use life::*;
pub use map::*;
pub use node::*;
pub use operation::*;
pub use serving::*;
pub use snapshot::*;
pub use spec::*;
pub use vm::*;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    authority::Replacement,
    events::Events,
    ids::{
        CertificateId, ClusterId, ImageId, LeaseId, MapId, NodeId, OperationId, SnapshotId,
        TokenId, VmId,
    },
    owned_map::OwnedMap,
    quotas::Quota,
    requests::Requests,
    shared_map::SharedMap,
    vms::Vms,
};
use crate::layout::layouts;

/// A point in time by the proposer's clock: milliseconds since the Unix epoch.
pub type Millis = u64;

/// Key-value labels that users attach to an object.
pub type Labels = BTreeMap<String, String>;

/// The replicated state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    /// The cluster's id. `None` before the first command.
    pub cluster: Option<ClusterId>,
    /// Format version of commands and records. All members understand it and write it: see [`crate::version`]. Never
    /// decreases.
    pub version: u32,
    /// Number of the next node to join.
    pub next_node: NodeId,
    /// Member nodes.
    pub nodes: BTreeMap<NodeId, Arc<Node>>,
    /// The last [`crate::state::KEPT_REMOVED`] removed nodes.
    pub removed: BTreeMap<NodeId, Arc<RemovedNode>>,
    /// Join tokens that are still usable.
    pub tokens: BTreeMap<TokenId, Token>,
    /// Users' certificates that have not expired, including revoked ones.
    pub certificates: BTreeMap<CertificateId, Certificate>,
    /// Quotas by owner. An owner without an entry has no limit.
    pub quotas: BTreeMap<String, Quota>,
    /// Leases held by connected clients.
    pub leases: BTreeMap<LeaseId, Lease>,
    /// Images.
    pub images: OwnedMap<ImageId, Image>,
    /// Virtual machines.
    pub vms: Vms,
    /// Snapshots, including those being captured.
    pub snapshots: OwnedMap<SnapshotId, Snapshot>,
    /// Operations: all open ones, and the last [`crate::state::KEPT_OPERATIONS`] that ended.
    pub operations: SharedMap<OperationId, Arc<Operation>>,
    /// Maps that the cluster runs: running ones, and ended ones until their retention time is over.
    pub maps: OwnedMap<MapId, Map>,
    /// Deleted objects whose files still exist on some nodes.
    pub tombstones: SharedMap<ObjectId, Tombstone>,
    /// Outcomes of the last [`crate::state::KEPT_REQUESTS`] requests.
    pub requests: Requests,
    /// The last [`crate::state::KEPT_EVENTS`] events.
    pub events: Events,
    /// The period whose changes were lost when the state was restored from a backup. `None` if it never was.
    pub forgotten: Option<Forgotten>,
    /// The latest replacement of the certificate authority, under way or finished. `None` if there was none.
    pub replacement: Option<Arc<Replacement>>,
    /// The features that all members support and use: see [`crate::features`]. None is ever removed.
    pub features: BTreeSet<String>,
}

/// The period that a restored state knows nothing about. Objects created in that period may still exist on the nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forgotten {
    /// Start: the newest time in the restored state, minus an allowance for clock differences.
    pub from: Millis,
    /// End: when the state was restored.
    pub to: Millis,
}

/// Id of an object that leaves a tombstone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectId {
    /// An image.
    Image(ImageId),
    /// A VM.
    Vm(VmId),
    /// A snapshot.
    Snapshot(SnapshotId),
    /// Files of a VM that stayed on its former nodes after a move. The VM itself lives on another node or was deleted.
    Left(VmId),
}

/// A deleted object whose files still exist on some nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tombstone {
    /// The object's name, for messages.
    pub name: String,
    /// Nodes that have not yet reported the deletion of their files.
    pub nodes: BTreeSet<NodeId>,
    /// When the object was deleted.
    pub created_at: Millis,
}

layouts! {
    struct State {
        cluster, version, next_node, nodes, removed, tokens, certificates, quotas, leases, images, vms, snapshots,
        operations, maps, tombstones, requests, events, forgotten, replacement;
        1: features in base,
    }
    struct Forgotten { from, to }
    enum ObjectId { 0: Image(id), 1: Vm(id), 2: Snapshot(id), 3: Left(id) }
    struct Tombstone { name, nodes, created_at }
}
