//! Answers to commands.

use std::slice;

use crate::{
    ids::{
        BuildId, CertificateId, ImageId, LeaseId, MapId, NodeId, OperationId, SnapshotId, VmId,
        VolumeId,
    },
    kind::ObjectKind,
    layout::layouts,
    problem::Problem,
};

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
    /// This build was created or changed.
    Build(BuildId),
    /// This volume was created or changed.
    Volume(VolumeId),
    /// This volume was deleted.
    DeletedVolume(VolumeId),
}

/// Why a command was refused. A refused command leaves the state unchanged. In all variants, `kind` and `name` describe
/// the object as the user named it, `field` is the request's field in camel case, and `problem` continues a sentence
/// that starts with the object or field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// A field has an invalid value.
    #[error("{field}: {problem}")]
    InvalidField { field: String, problem: Problem },
    /// The object does not exist, or the user may not see it.
    #[error("there is no {kind} {name:?}")]
    NotFound { kind: ObjectKind, name: String },
    /// The object was lost when its node was removed.
    #[error("there is no {kind} {name:?} any more: it was lost when node {node} was removed")]
    GivenUp {
        kind: ObjectKind,
        name: String,
        node: String,
    },
    /// An id prefix or name matches several objects; `matches` lists some of them.
    #[error("{name:?} matches more than one {kind}: {matches:?}")]
    Ambiguous {
        kind: ObjectKind,
        name: String,
        matches: Vec<String>,
    },
    #[error("{kind} {name:?} already exists")]
    NameTaken { kind: ObjectKind, name: String },
    /// The user may see the object, but it belongs to another owner.
    #[error(
        "{kind} {name:?} belongs to another owner: only that owner and administrators may do this"
    )]
    NotOwner { kind: ObjectKind, name: String },
    /// Other objects depend on this one; `dependents` lists some of them, each with its kind.
    #[error("{kind} {name:?} is in use by {:?}", texts(dependents))]
    InUse {
        kind: ObjectKind,
        name: String,
        dependents: Vec<Problem>,
    },
    /// The object's current state does not allow the command.
    #[error("{kind} {name:?} {problem}")]
    WrongState {
        kind: ObjectKind,
        name: String,
        problem: Problem,
    },
    /// `short` of the `wanted` VMs cannot be placed. `reasons` has one line for each node considered, most informative
    /// first. If a VM family has reached its limit, there is a single line.
    #[error("cannot place {short} of {wanted}: {}", join(reasons, ", "))]
    NoCapacity {
        short: u32,
        wanted: u32,
        reasons: Vec<Problem>,
    },
    /// Too few nodes can hold a copy. The first of the `reasons` says how many can; one line follows for each node that
    /// cannot.
    #[error("cannot keep {wanted} copies: {}", join(reasons, "; "))]
    TooFewNodes { wanted: u32, reasons: Vec<Problem> },
    /// The owner's quota would be exceeded; one line for each exceeded limit.
    #[error("the quota of owner {owner:?} is exceeded: {}", join(exceeded, "; "))]
    OverQuota {
        owner: String,
        exceeded: Vec<Problem>,
    },
    /// The request id was already used with a different body.
    #[error("request id {id:?} was already used with another body")]
    RequestIdReused { id: String },
    /// The token is unknown, used or expired.
    #[error("the join token is unknown, used or expired")]
    BadToken,
}

pub(super) fn texts(problems: &[Problem]) -> Vec<String> {
    problems.iter().map(Problem::to_string).collect()
}

fn join(problems: &[Problem], separator: &str) -> String {
    texts(problems).join(separator)
}

impl Rejection {
    /// The parts of the refusal that have a code.
    pub(super) fn problems_mut(&mut self) -> &mut [Problem] {
        match self {
            Self::InvalidField { problem, .. } | Self::WrongState { problem, .. } => {
                slice::from_mut(problem)
            }
            Self::InUse {
                dependents: problems,
                ..
            }
            | Self::NoCapacity {
                reasons: problems, ..
            }
            | Self::TooFewNodes {
                reasons: problems, ..
            }
            | Self::OverQuota {
                exceeded: problems, ..
            } => problems,
            Self::NotFound { .. }
            | Self::GivenUp { .. }
            | Self::Ambiguous { .. }
            | Self::NameTaken { .. }
            | Self::NotOwner { .. }
            | Self::RequestIdReused { .. }
            | Self::BadToken => &mut [],
        }
    }

    /// Converts the refusal to what versions 1 and 2 can store.
    pub(super) fn replace_codes_by_text(&mut self) {
        for problem in self.problems_mut() {
            *problem = Problem::text(problem.to_string());
        }
    }
}

/// Why a map's snapshot can never be forked.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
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

layouts! {
    enum Response {
        0: Done, 1: Node(id), 2: DeletedNode(id), 3: Image(id), 4: Vm(id), 5: DeletedVm(id), 6: Snapshot(id),
        7: DeletedSnapshot(id), 8: Operation(id), 9: Certificate(id), 10: Lease(id), 11: EndedLease(id), 12: Map(id),
        13: DeletedMap(id), 14: Build(id), 15: Volume(id), 16: DeletedVolume(id),
    }
    enum Rejection {
        0: InvalidField { field, problem },
        1: NotFound { kind, name },
        2: GivenUp { kind, name, node },
        3: Ambiguous { kind, name, matches },
        4: NameTaken { kind, name },
        5: NotOwner { kind, name },
        6: InUse { kind, name, dependents },
        7: WrongState { kind, name, problem },
        8: NoCapacity { short, wanted, reasons },
        9: TooFewNodes { wanted, reasons },
        10: OverQuota { owner, exceeded },
        11: RequestIdReused { id },
        12: BadToken,
    }
}
