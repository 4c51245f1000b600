//! Why a volume cannot be used or moved.

use std::{io, path::PathBuf};

use client::failure::Failure;
use common::cluster::peers::PeerError;
use domain::{NodeId, Rejection, State, VolumeId};
use raft::node::{ProposeError, Unavailable};
use tonic::{Code, Status};

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("volume {0} was deleted")]
    Deleted(VolumeId),
    #[error("the volume was lost with its node")]
    Lost,
    #[error("the VM may not use the volume")]
    Denied,
    /// The state may not know yet of a start or a move.
    #[error("the VM does not run on the node that asks for its volume")]
    NotRunning,
    #[error("the volume is moving to another node")]
    Moving,
    #[error("the volume's directory {} is missing on node {node}", path.display())]
    Missing { node: String, path: PathBuf },
    #[error("the node still has an earlier copy of the volume, in {}", .0.display())]
    EarlierCopy(PathBuf),
    #[error(
        "no node has the volume's shared directory: mount it, and start the agents with --volumes"
    )]
    NoSharedFolder,
    #[error("{path} {problem}")]
    HostFolder { path: String, problem: String },
    #[error("node {node} cannot be reached: {problem}")]
    Unreachable { node: String, problem: String },
    #[error("the volume did not answer in time")]
    Timeout,
    /// The answer of the volume's node.
    #[error("{}", .0.message())]
    Remote(Status),
    #[error("the volume cannot be served: {0}")]
    Io(io::Error),
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Read(#[from] Unavailable),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Rejected(Box<Rejection>),
}

impl VolumeError {
    /// True if another attempt may succeed without the help of a user.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Deleted(_)
            | Self::Lost
            | Self::Denied
            | Self::Missing { .. }
            | Self::HostFolder { .. } => false,
            Self::Remote(status) => status.code() == Code::Unavailable,
            _ => true,
        }
    }

    /// The error of a call to `node`. Only the answers of an agent have details.
    pub(super) fn of_call(state: &State, node: NodeId, status: Status) -> Self {
        if !status.details().is_empty() {
            return Self::Remote(status);
        }
        Self::Unreachable {
            node: state.node_name(node),
            problem: Failure::from(status).message().to_string(),
        }
    }
}

impl From<io::Error> for VolumeError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ResourceBusy => Self::Moving,
            _ => Self::Io(error),
        }
    }
}

impl From<Rejection> for VolumeError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(Box::new(rejection))
    }
}

impl From<tokio::time::error::Elapsed> for VolumeError {
    fn from(_: tokio::time::error::Elapsed) -> Self {
        Self::Timeout
    }
}
