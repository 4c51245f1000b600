//! The errors of volumes as answers of the API.

use domain::{ObjectKind, Rejection};
use raft::node::ProposeError;
use tonic::Status;
use vms::volumes::VolumeError;

use super::ApiError;

/// Converts the error. The answer of another node stays as it is.
pub(crate) fn volume_status(error: VolumeError) -> Status {
    let problem = error.to_string();
    let error = match error {
        VolumeError::Remote(status) => return status,
        VolumeError::Deleted(id) => ApiError::Rejected(Rejection::NotFound {
            kind: ObjectKind::Volume,
            name: id.to_string(),
        }),
        VolumeError::Rejected(rejection) => ApiError::Rejected(*rejection),
        VolumeError::Propose(error @ ProposeError::Feature { .. }) => error.into(),
        VolumeError::Denied => ApiError::NotAllowed(problem),
        VolumeError::HostFolder { .. } => ApiError::InvalidField {
            field: "hostPath",
            problem,
        },
        VolumeError::Lost | VolumeError::Missing { .. } => ApiError::HostIncompatible {
            problem,
            hint: "see `fpagent doctor` on the nodes, or delete the volume with `fpagent volume rm`",
        },
        _ => ApiError::VolumeUnavailable(problem),
    };
    error.into()
}
