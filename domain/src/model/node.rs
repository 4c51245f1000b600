//! Nodes, and the credentials for joining and using the cluster: join tokens and certificates.

use std::{collections::BTreeMap, sync::Arc};

use super::{Accelerator, CpuFeatures, HostDevice, Labels, Millis, NestedOffer, Released};
use crate::{
    authority::{Fingerprint, NodeTrust},
    features::FeatureSet,
    ids::{CertificateId, ImageId, NodeId, SnapshotId, VmId},
    layout::layouts,
};

/// A member node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node's number.
    pub id: NodeId,
    /// Name, unique in the cluster.
    pub name: String,
    /// Address as HOST:PORT.
    pub address: String,
    /// Whether new VMs may be placed on the node.
    pub schedulable: bool,
    /// User labels.
    pub labels: Labels,
    /// When the node joined.
    pub created_at: Millis,
    /// What the agent reported at its last start. `None` before the first report.
    pub capacity: Option<Capacity>,
    /// Deadline for the first start of a new node's agent. `None` once the agent has started.
    pub start_by: Option<Millis>,
    /// The node's last report about its certificates. `None` before the first report.
    pub trust: Option<NodeTrust>,
    /// Set while the node is being drained.
    pub drain: Option<Drain>,
    /// The host's PCI devices. `None` before the first report.
    pub devices: Option<Arc<Vec<HostDevice>>>,
    /// The devices that VMs may use, by address.
    pub released: BTreeMap<String, Arc<Released>>,
    /// Identifies the folder of `run --volumes`. Nodes with the same value see the same files there.
    pub shared_folder: Option<u128>,
    /// True if the node has joined with a reusable token. It never votes, and is removed when it stays silent.
    pub is_ephemeral: bool,
}

/// What happens to the VMs of a drained node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainHow {
    /// VMs are moved to other nodes. The drain lasts until a user ends it, even when no VM is left.
    Move,
    /// VMs are suspended in place. They resume after the host has restarted, or when a user ends the rest.
    Rest {
        /// Whether the node accepted new VMs before.
        schedulable: bool,
    },
}

/// The drain of a node that is to be switched off.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drain {
    /// What happens to its VMs.
    pub how: DrainHow,
    /// When the drain was last requested.
    pub since: Millis,
    /// VMs that could not be moved or suspended, with the reasons. They are retried only when the drain is requested
    /// again.
    pub stays: BTreeMap<VmId, String>,
    pub copies: DrainCopies,
    /// Why some volumes cannot be moved to other nodes.
    pub volumes_stay: Option<String>,
    /// By when the node is to leave the cluster. VMs that cannot move in time are suspended.
    pub deadline: Option<Millis>,
    /// Whether the node accepts new VMs if its host returns from this departure. `None` if the node then stays drained,
    /// because it was drained before.
    pub schedulable_on_return: Option<bool>,
}

/// How far a drain has copied the images and snapshots that only its node has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum DrainCopies {
    #[default]
    Complete,
    Pending,
    /// Some cannot be copied, for this reason. The node keeps trying.
    Failing(String),
}

impl Node {
    /// Creates a node that takes VMs and has reported nothing yet.
    pub fn new(id: NodeId, name: &str, address: &str, created_at: Millis) -> Self {
        Self {
            id,
            name: name.to_owned(),
            address: address.to_owned(),
            schedulable: true,
            labels: Labels::new(),
            created_at,
            capacity: None,
            start_by: None,
            trust: None,
            drain: None,
            devices: None,
            released: BTreeMap::new(),
            shared_folder: None,
            is_ephemeral: false,
        }
    }

    /// True once the node's agent has started. Until then the node has only been admitted.
    pub fn has_started(&self) -> bool {
        self.start_by.is_none()
    }

    pub fn can_vote(&self) -> bool {
        self.has_started() && !self.is_ephemeral
    }

    /// True if the node is being drained, and may not return.
    pub fn is_leaving(&self) -> bool {
        self.drain
            .as_ref()
            .is_some_and(|drain| drain.how == DrainHow::Move)
    }

    /// True if the node suspends its VMs, because its host is about to go down.
    pub fn rests(&self) -> bool {
        self.drain.is_some() && !self.is_leaving()
    }

    /// When the node's host may be switched off, if the node has been asked to leave the cluster.
    pub fn deadline(&self) -> Option<Millis> {
        self.drain.as_ref()?.deadline
    }

    /// True if the node takes no new VMs, but is meant to stay. It still takes what would otherwise be lost.
    pub fn is_only_cordoned(&self) -> bool {
        !self.schedulable && self.drain.is_none()
    }

    /// The node's zone from its label; empty without one.
    pub fn zone(&self) -> &str {
        self.labels.get(ZONE).map_or("", String::as_str)
    }
}

/// The label that names a node's zone: nodes in a zone may fail together.
pub const ZONE: &str = "zone";

/// A removed node, and the names of the objects that were lost with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovedNode {
    pub name: String,
    /// Removal time.
    pub removed_at: Millis,
    /// VMs that lived on the node. This entry replaces their tombstones: the removed node must end their processes.
    pub vms: BTreeMap<VmId, LostVm>,
    /// Names of the snapshots whose files only this node held.
    pub snapshots: BTreeMap<SnapshotId, String>,
    /// Names of the images whose files only this node held.
    pub images: BTreeMap<ImageId, String>,
}

/// A VM that was lost with its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostVm {
    pub name: String,
    pub owner: String,
}

/// What a host offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capacity {
    /// Number of processors.
    pub cpus: u32,
    pub memory_bytes: u64,
    /// QEMU's version. Empty if there is no usable QEMU.
    pub qemu_version: String,
    /// The accelerators that `auto` chooses from, best first.
    pub accelerators: Vec<Accelerator>,
    /// The processor as KVM guests see it: name, stepping and available features.
    pub processor: String,
    pub agent_version: String,
    /// The newest format version of commands and records that the agent understands.
    pub newest_version: u32,
    /// Problems that limit the use of the host.
    pub problems: Vec<String>,
    /// The features that the agent supports. Empty until the node has reported in version 3; every such agent has some.
    pub features: FeatureSet,
    /// Which new VMs get nested virtualization here.
    pub nested: NestedOffer,
    /// What KVM offers to guests here.
    pub cpu_features: CpuFeatures,
}

/// A join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// SHA-256 of the public key (SubjectPublicKeyInfo, DER) whose private key the token holds.
    pub key_hash: [u8; 32],
    /// Creation time.
    pub created_at: Millis,
    /// Expiry time.
    pub expires_at: Millis,
    /// The node that this token admitted, until that node has started. Meanwhile the token admits no other node; after
    /// the start the token is deleted.
    pub node: Option<NodeId>,
    /// Fingerprint of the certificate authority that the token pins.
    pub authority: Fingerprint,
    /// True if the token admits any number of [ephemeral](Node::is_ephemeral) nodes. `node` then stays empty.
    pub is_ephemeral: bool,
}

/// What a user may do. Each role includes the rights of the roles before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Read only.
    Viewer,
    /// Work with images, VMs, snapshots and forks.
    Operator,
    /// Everything, including membership and access rights.
    Admin,
}

/// A user's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The user's name, unique among certificates that are neither revoked nor expired.
    pub name: String,
    /// The owner whose objects the certificate gives access to. Several certificates may share one owner.
    pub owner: String,
    /// The role that it grants.
    pub role: Role,
    /// Creation time.
    pub created_at: Millis,
    /// Expiry time.
    pub expires_at: Millis,
    /// Revocation time, if revoked.
    pub revoked_at: Option<Millis>,
    /// The authority that signed the certificate.
    pub authority: Fingerprint,
    /// For the record of an API key, the SHA-256 of the key.
    pub key_hash: Option<[u8; 32]>,
    /// Set if the key is that of a browser.
    pub session: Option<Session>,
    /// For a key that is older than [`crate::features::SEALED_TOKENS`]: the highest id of the VMs and volumes that existed
    /// then. The key's tokens for ids up to this one keep their value. 0 for none.
    pub last_unsealed_id: u128,
}

impl Certificate {
    /// See [`Session::parent`].
    pub fn parent(&self) -> Option<CertificateId> {
        self.session?.parent
    }

    /// See [`Session::is_link`].
    pub fn is_link(&self) -> bool {
        self.session.is_some_and(|session| session.is_link)
    }
}

/// What makes an API key a session of the web console.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Session {
    /// The certificate or key whose rights the session has, and with which it ends. `None` for the Unix socket.
    pub parent: Option<CertificateId>,
    /// True until the key in the link is exchanged for the browser's own. It permits nothing else.
    pub is_link: bool,
}

layouts! {
    struct Node {
        id, name, address, schedulable, labels, created_at, capacity, start_by, trust, drain;
        1: devices in base, 2: released in base, 3: shared_folder in "volumes",
        4: is_ephemeral in "ephemeral-nodes",
    }
    enum DrainHow { 0: Move, 1: Rest { schedulable } }
    struct Drain {
        how, since, stays;
        1: copies in "second-copies",
        2: volumes_stay in "volumes",
        3: deadline in "ephemeral-nodes",
        4: schedulable_on_return in "returning-nodes",
    }
    enum DrainCopies { 0: Complete, 1: Pending, 2: Failing(reason) }
    struct RemovedNode { name, removed_at, vms, snapshots, images }
    struct LostVm { name, owner }
    struct Capacity {
        cpus, memory_bytes, qemu_version, accelerators, processor, agent_version, newest_version, problems;
        1: features in base, 2: nested in "isolation", 3: cpu_features in "cpu-features",
    }
    struct Token { key_hash, created_at, expires_at, node, authority; 1: is_ephemeral in "ephemeral-nodes" }
    enum Role { 0: Viewer, 1: Operator, 2: Admin }
    struct Certificate {
        name, owner, role, created_at, expires_at, revoked_at, authority;
        1: key_hash in base, 2: session in "sessions", 3: last_unsealed_id in "sealed-tokens",
    }
    struct Session { parent, is_link }
}
