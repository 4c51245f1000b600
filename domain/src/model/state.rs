//! The whole state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    Build, Certificate, Image, IsolationLimit, Lease, Map, Node, Operation, RemovedNode, Review,
    Secret, Token, Vault,
    store::{Bucket, SecondCopies},
    values::Millis,
    volume::Volume,
};
use crate::{
    authority::Replacement,
    egress::Policy,
    events::Events,
    features::FeatureSet,
    ids::{
        BuildId, CertificateId, ClusterId, ImageId, LeaseId, MapId, NodeId, OperationId,
        SnapshotId, TokenId, VmId, VolumeId,
    },
    owned_map::OwnedMap,
    quotas::Quota,
    requests::Requests,
    shared_map::SharedMap,
    snapshots::Snapshots,
    vms::Vms,
};

/// The replicated state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    /// The cluster's id. `None` before the first command.
    pub cluster: Option<ClusterId>,
    /// The format version whose rules apply: see [`crate::version`]. Never decreases.
    pub version: u32,
    /// Number of the next node to join.
    pub next_node: NodeId,
    /// Member nodes.
    pub nodes: BTreeMap<NodeId, Arc<Node>>,
    /// The last [`crate::KEPT_REMOVED`] removed nodes.
    pub removed: BTreeMap<NodeId, Arc<RemovedNode>>,
    /// Join tokens that are still usable.
    pub tokens: BTreeMap<TokenId, Token>,
    /// Users' certificates that have not expired, including revoked ones.
    pub certificates: BTreeMap<CertificateId, Certificate>,
    /// Quotas by owner. An owner without an entry has no limit.
    pub quotas: BTreeMap<String, Quota>,
    /// Leases held by connected clients.
    pub leases: BTreeMap<LeaseId, Lease>,
    pub images: OwnedMap<ImageId, Image>,
    /// Virtual machines.
    pub vms: Vms,
    /// Snapshots, including those being captured.
    pub snapshots: Snapshots,
    /// Operations: all open ones, and the last [`crate::KEPT_OPERATIONS`] that ended.
    pub operations: SharedMap<OperationId, Arc<Operation>>,
    /// Maps that the cluster runs: running ones, and ended ones until their retention time is over.
    pub maps: OwnedMap<MapId, Map>,
    /// Deleted objects whose files still exist on some nodes.
    pub tombstones: SharedMap<ObjectId, Tombstone>,
    /// Outcomes of the last [`crate::KEPT_REQUESTS`] requests.
    pub requests: Requests,
    /// The last [`crate::KEPT_EVENTS`] events.
    pub events: Events,
    /// The period whose changes were lost when the state was restored from a backup. `None` if it never was.
    pub forgotten: Option<Forgotten>,
    /// The latest replacement of the certificate authority, under way or finished. `None` if there was none.
    pub replacement: Option<Arc<Replacement>>,
    /// The features that all members support and use: see [`crate::features`]. None is ever removed.
    pub features: FeatureSet,
    /// The widest egress policy of each owner that has one: see [`State::egress_limit`].
    pub egress_limits: BTreeMap<String, Arc<Policy>>,
    /// The keys for secrets. `None` until the first secret, header rule, sandbox token, map or use of checkpoints.
    pub vault: Option<Arc<Vault>>,
    /// Secrets by owner and name.
    pub secrets: BTreeMap<String, Arc<BTreeMap<String, Arc<Secret>>>>,
    /// Builds of templates: all open ones, and the newest ended ones of each owner.
    pub builds: SharedMap<BuildId, Arc<Build>>,
    /// The bucket that `fpagent store set` has configured.
    pub bucket: Option<Bucket>,
    pub second_copies: SecondCopies,
    pub volumes: OwnedMap<VolumeId, Volume>,
    /// Limits on nested virtualization and emulation, by owner: see [`State::nested_allowance`].
    pub isolation_limits: BTreeMap<String, IsolationLimit>,
    /// Empty unless the state was restored.
    pub review: Arc<Review>,
    /// True for good after `store restore --trial`. The original cluster, which has the same id, may still run.
    pub is_trial: bool,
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
    Image(ImageId),
    Vm(VmId),
    Snapshot(SnapshotId),
    /// Files of a VM that stayed on its former nodes after a move. The VM itself lives on another node or was deleted.
    Left(VmId),
    Volume(VolumeId),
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
