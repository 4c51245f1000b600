//! Errors of the API. `answer` chooses a gRPC code, a machine-readable reason and a hint for each error, and `status`
//! builds the gRPC status from them.

mod answer;
pub(crate) mod failure;
mod path;
pub(crate) mod status;
mod store;
mod volume;

pub(crate) use self::volume::volume_status;
pub use self::{path::PathError, store::StoreError};

use std::time::Duration;

use common::cluster::queue::{LIMIT, OWNER_LIMIT};
use domain::{BadPosition, NodeId, OperationId, Rejection};
use guest::files::protocol::Violation;
use raft::node::{ProposeError, Unavailable};
use vms::{guest::GuestUnreachable, screen::ScreenError, secrets::BadSecrets};

/// The reason why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The replicated state rejected the request.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// A field of the request has an invalid value.
    #[error("{field}: {problem}")]
    InvalidField {
        /// The field's name in lowerCamelCase, as in the proto file.
        field: &'static str,
        /// What is wrong with the value.
        problem: String,
    },
    /// Raft did not accept the change.
    #[error("the change could not be made: {0}")]
    Propose(#[from] ProposeError),
    /// The latest state could not be read.
    #[error("the state cannot be read: {0}")]
    Read(#[from] Unavailable),
    /// The node that must do the work cannot be reached.
    #[error("node {node} cannot be reached: {problem}")]
    NodeOffline {
        /// The node's name.
        node: String,
        problem: String,
    },
    /// The files of a volume cannot be reached at present.
    #[error("{0}")]
    VolumeUnavailable(String),
    /// The deadline passed before the work was complete. The work continues.
    #[error("{what} is still under way")]
    Pending {
        /// The work that is in progress.
        what: String,
        /// The operation's id, if the work is an operation.
        operation: Option<OperationId>,
    },
    /// The work was started and failed.
    #[error("{0}")]
    WorkFailed(String),
    /// A stop has failed at the resume that it needs.
    #[error("the VM is suspended, and cannot be resumed to shut down")]
    NotResumedToStop(#[source] Box<ApiError>),
    /// A node has reached its deadline with data that no other node has.
    #[error("{node} stays in the cluster, because it could not save {unsaved}")]
    NodeStays { node: String, unsaved: String },
    /// Work that the agent does as a client has failed. The text has its own hint.
    #[error("{0}")]
    ClientFailed(String),
    /// A VM has ended while a request waited for it.
    #[error("{problem}")]
    VmFailed {
        /// The VM's name.
        vm: String,
        problem: String,
    },
    /// The guest did not become ready in time.
    #[error("{0}")]
    BootTimeout(String),
    #[error("the operation was cancelled")]
    Cancelled,
    #[error("{0}")]
    DiskFull(String),
    /// The host has too little free memory.
    #[error("{0}")]
    NoMemory(String),
    /// The node has refused a new VM that would have started too late.
    #[error("{0}")]
    Overloaded(String),
    /// The request has waited for room as long as it may.
    #[error("the cluster had no capacity for {} s: {shortage}", waited.as_secs())]
    QueueTimeout {
        waited: Duration,
        /// Why the request did not fit in the end.
        shortage: String,
    },
    #[error(
        "too many requests wait for capacity already: a node queues {LIMIT}, and {OWNER_LIMIT} of one owner"
    )]
    QueueFull,
    /// The host lacks something that the request needs.
    #[error("{problem}")]
    HostIncompatible {
        /// What the host lacks.
        problem: String,
        /// What the user can do.
        hint: &'static str,
    },
    /// The guest cannot work as requested.
    #[error("{0}")]
    GuestIncompatible(String),
    /// This agent or the guest does not support the request.
    #[error("{0}")]
    Unsupported(String),
    /// An imported file is invalid.
    #[error("{0}")]
    BadImage(String),
    /// An exported snapshot cannot be read.
    #[error("{0}")]
    BadArchive(String),
    /// The guest's agent cannot be reached, or ended the request early.
    #[error("VM {vm:?}: {problem}")]
    Guest {
        /// The VM's name.
        vm: String,
        problem: GuestUnreachable,
    },
    /// The deadline passed before the guest had the processor time to answer.
    #[error("VM {vm:?}: the guest waits for a CPU, because its host is overloaded")]
    GuestStarved { vm: String },
    /// A VM's screen, keyboard or pointer cannot be used.
    #[error("VM {vm:?}: {}", client::failure::chain(problem))]
    Screen { vm: String, problem: ScreenError },
    /// The deadline passed while a call waited for a picture or sent input.
    #[error("VM {vm:?}: {problem}")]
    ScreenTimeout { vm: String, problem: String },
    /// The caller does not have the necessary permission.
    #[error("{0}")]
    NotAllowed(String),
    /// The calling node was removed from the cluster.
    #[error("node {0} was removed from the cluster")]
    NodeRemoved(NodeId),
    /// The caller's certificate was signed by an authority that has been replaced.
    #[error("{whose} is of an authority that was replaced")]
    AuthorityReplaced {
        /// The certificate, as shown to the user.
        whose: String,
        /// What the user can do.
        hint: String,
    },
    /// An event position is malformed or belongs to another incarnation of the cluster.
    #[error("{0}")]
    BadPosition(String),
    /// An event position is valid, but the next event was already deleted, or has not happened yet.
    #[error("{0}")]
    PositionOutOfRange(BadPosition),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Path(#[from] PathError),
    /// A volume has no room because its host's disk is full.
    #[error("{0}")]
    VolumeDiskFull(String),
    /// An internal error, which should not happen.
    #[error("{0}")]
    Internal(String),
}

impl From<Violation> for ApiError {
    fn from(violation: Violation) -> Self {
        invalid("part", &violation.to_string())
    }
}

/// Refuses the value of a request's field.
pub(crate) fn invalid(field: &'static str, problem: &str) -> ApiError {
    ApiError::InvalidField {
        field,
        problem: problem.to_owned(),
    }
}

impl From<::store::BucketError> for ApiError {
    fn from(error: ::store::BucketError) -> Self {
        Self::Store(error.into())
    }
}

impl From<BadSecrets> for ApiError {
    fn from(bad: BadSecrets) -> Self {
        Self::InvalidField {
            field: "secrets",
            problem: bad.to_string(),
        }
    }
}
