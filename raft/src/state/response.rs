//! Answers to commands.

use std::fmt;

use super::ids::{CertificateId, ImageId, LeaseId, MapId, NodeId, OperationId, SnapshotId, VmId};

/// The outcome of a command.
pub type Outcome = Result<Response, Rejection>;

/// The effect of an accepted command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// Done; nothing further to report.
    Done,
    /// This node was added or changed.
    Node(NodeId),
    /// This node was removed.
    DeletedNode(NodeId),
    /// This image was added or changed.
    Image(ImageId),
    /// This VM was added or changed.
    Vm(VmId),
    /// This VM was deleted. Its tombstone stays until its node has deleted the files.
    DeletedVm(VmId),
    /// This snapshot was changed.
    Snapshot(SnapshotId),
    /// This snapshot was deleted.
    DeletedSnapshot(SnapshotId),
    /// This operation was started or changed.
    Operation(OperationId),
    /// This certificate was recorded or revoked.
    Certificate(CertificateId),
    /// This lease was created or renewed.
    Lease(LeaseId),
    /// This lease has ended. The objects bound to it are being deleted.
    EndedLease(LeaseId),
    /// This map was started or changed.
    Map(MapId),
    /// This map was deleted.
    DeletedMap(MapId),
}

/// The kind of object that a message is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A node.
    Node,
    /// A join token.
    Token,
    /// An image.
    Image,
    /// A VM.
    Vm,
    /// A snapshot.
    Snapshot,
    /// An operation.
    Operation,
    /// A certificate.
    Certificate,
    /// An owner's quota.
    Quota,
    /// The certificate authority or its replacement.
    Authority,
    /// A client's lease.
    Lease,
    /// A group of VMs.
    Group,
    /// A map that the cluster runs.
    Map,
    /// An application layer.
    Layer,
    /// A device of a host.
    Device,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Node => "node",
            Self::Token => "join token",
            Self::Image => "image",
            Self::Vm => "VM",
            Self::Snapshot => "snapshot",
            Self::Operation => "operation",
            Self::Certificate => "certificate",
            Self::Quota => "quota of owner",
            Self::Authority => "authority",
            Self::Lease => "lease",
            Self::Group => "group",
            Self::Map => "map",
            Self::Layer => "layer",
            Self::Device => "device",
        })
    }
}

/// Why a command was refused. A refused command leaves the state unchanged. In all variants, `kind` and `name` describe
/// the object as the user named it, `field` is the request's field in camel case, and `problem` continues a sentence
/// that starts with the object or field.
#[allow(missing_docs)] // See the doc comments of the type and its variants.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// A field has an invalid value.
    #[error("{field}: {problem}")]
    InvalidField { field: String, problem: String },
    /// The object does not exist, or the user may not see it.
    #[error("there is no {kind} {name:?}")]
    NotFound { kind: Kind, name: String },
    /// The object was lost when its node was removed.
    #[error("there is no {kind} {name:?} any more: it was lost when node {node} was removed")]
    GivenUp {
        kind: Kind,
        name: String,
        node: String,
    },
    /// An id prefix or name matches several objects; `matches` lists some of them.
    #[error("{name:?} matches more than one {kind}: {matches:?}")]
    Ambiguous {
        kind: Kind,
        name: String,
        matches: Vec<String>,
    },
    /// The name is already taken.
    #[error("{kind} {name:?} already exists")]
    NameTaken { kind: Kind, name: String },
    /// The user may see the object, but it belongs to another owner.
    #[error(
        "{kind} {name:?} belongs to another owner: only that owner and administrators may do this"
    )]
    NotOwner { kind: Kind, name: String },
    /// Other objects depend on this one; `dependents` lists some of them, each with its kind.
    #[error("{kind} {name:?} is in use by {dependents:?}")]
    InUse {
        kind: Kind,
        name: String,
        dependents: Vec<String>,
    },
    /// The object's current state does not allow the command.
    #[error("{kind} {name:?} {problem}")]
    WrongState {
        kind: Kind,
        name: String,
        problem: String,
    },
    /// `short` of the `wanted` VMs cannot be placed. `reasons` has one line for each node considered, most informative
    /// first. If a VM family has reached its limit, there is a single line.
    #[error("cannot place {short} of {wanted}: {}", reasons.join(", "))]
    NoCapacity {
        short: u32,
        wanted: u32,
        reasons: Vec<String>,
    },
    /// Too few nodes can hold a copy. The first of the `reasons` says how many can; one line follows for each node that
    /// cannot.
    #[error("cannot keep {wanted} copies: {}", reasons.join("; "))]
    TooFewNodes { wanted: u32, reasons: Vec<String> },
    /// The owner's quota would be exceeded; one line for each exceeded limit.
    #[error("the quota of owner {owner:?} is exceeded: {}", exceeded.join("; "))]
    OverQuota {
        owner: String,
        exceeded: Vec<String>,
    },
    /// The request id was already used with a different body.
    #[error("request id {id:?} was already used with another body")]
    RequestIdReused { id: String },
    /// The token is unknown, used or expired.
    #[error("the join token is unknown, used or expired")]
    BadToken,
}

/// Why a map's snapshot can never be forked.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MomentError {
    /// The capture failed, with this stored reason.
    #[error("its VM could not be captured: {0}")]
    NotCaptured(String),
    /// The snapshot was deleted.
    #[error("the moment that it forks is gone")]
    Gone,
    /// No node has the snapshot, with this stored reason.
    #[error("the moment that it forks was lost: {0}")]
    Lost(String),
}
